"""The numbers by which the ZeroMQ protocol names etcd's RPCs. Those of actd's own are in `protocol.documents`.

Invariant: a number is never changed or used again, because clients of every release have it.
"""

from typing import Final

PUT: Final = 1
RANGE: Final = 2
DELETE_RANGE: Final = 3
TXN: Final = 4
COMPACT: Final = 5
STATUS: Final = 6
HASH_KV: Final = 7
MEMBER_LIST: Final = 8
LEASE_GRANT: Final = 9
LEASE_REVOKE: Final = 10
LEASE_KEEP_ALIVE: Final = 11
LEASE_TIME_TO_LIVE: Final = 12
LEASE_LEASES: Final = 13
AUTH_ENABLE: Final = 20
AUTH_DISABLE: Final = 21
AUTH_STATUS: Final = 22
AUTHENTICATE: Final = 23
USER_ADD: Final = 24
USER_GET: Final = 25
USER_LIST: Final = 26
USER_DELETE: Final = 27
USER_CHANGE_PASSWORD: Final = 28
USER_GRANT_ROLE: Final = 29
USER_REVOKE_ROLE: Final = 30
ROLE_ADD: Final = 31
ROLE_GET: Final = 32
ROLE_LIST: Final = 33
ROLE_DELETE: Final = 34
ROLE_GRANT_PERMISSION: Final = 35
ROLE_REVOKE_PERMISSION: Final = 36
MEMBER_ADD: Final = 41
MEMBER_REMOVE: Final = 42
MEMBER_UPDATE: Final = 43
MEMBER_PROMOTE: Final = 44
MOVE_LEADER: Final = 45
ALARM: Final = 60
DEFRAGMENT: Final = 61
HASH: Final = 62
DOWNGRADE: Final = 63
LOCK: Final = 80
UNLOCK: Final = 81
CAMPAIGN: Final = 82
PROCLAIM: Final = 83
LEADER: Final = 84
RESIGN: Final = 85
HEALTH_WATCH: Final = 101
WATCH: Final = 102
LEASE_KEEP_ALIVE_STREAM: Final = 103
OBSERVE: Final = 120
RANGE_STREAM: Final = 150
SNAPSHOT: Final = 160
