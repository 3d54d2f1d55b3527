# Rules for Prometheus. For each alert, `actdctl doctor` or the member's log has the cause and the remedy.
groups:
  - name: actd
    rules:
      - alert: ActdMemberDown
        expr: up{job=~".*(actd|etcd).*"} == 0
        for: 3m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} does not answer."}
      - alert: ActdMostMembersDown
        expr: avg by (job) (up{job=~".*(actd|etcd).*"}) <= 0.5
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "Half of {{ $labels.job }} or more does not answer."}
      - alert: ActdMemberSilent
        expr: etcd_network_active_peers == 0 and on (job, instance) etcd_server_is_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} leads, and a member acknowledges nothing."}
      - alert: ActdLinkBroken
        expr: actd_peer_silence_seconds > 10 and on (job) min by (job) (up) == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} does not hear a member, although all run."}
      - alert: ActdMemberRestarts
        expr: changes(process_start_time_seconds{job=~".*(actd|etcd).*"}[15m]) > 2
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} starts again and again."}
      - alert: ActdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has no leader, so it serves no write."}
      - alert: ActdAlarm
        expr: etcd_debugging_server_alarms > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has an alarm, so writes are refused."}
      - alert: ActdStoreFills
        expr: etcd_mvcc_db_total_size_in_bytes > 0.8 * (etcd_server_quota_backend_bytes > 0)
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has used most of its quota."}
      - alert: ActdDiskFills
        expr: actd_disk_free_bytes - actd_disk_headroom_bytes < 0.15 * actd_disk_size_bytes
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has little room on its disk."}
      - alert: ActdLargeDeletion
        expr: time() - max by (job) (actd_large_deletion_timestamp_seconds) < 3600
        labels: {severity: warning}
        annotations: {summary: "One request has deleted many keys of {{ $labels.job }}."}
      - alert: ActdBackupBehind
        expr: actd_backup_lag_seconds > 60 unless actd_backup_lag_seconds < 60 + actd_backup_interval_seconds
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has writes that its backup lacks."}
      - alert: ActdBackupStopped
        expr: count by (job) (max_over_time(actd_backup_info[1d])) unless on (job) actd_backup_lag_seconds
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "No member of {{ $labels.job }} writes its backup."}
      - alert: ActdBackupFailing
        expr: actd_backup_failing > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} fails at a task of its backup."}
      - alert: ActdBackupBranched
        expr: actd_backup_branches > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Another cluster has written to the backup of {{ $labels.job }}."}
      - alert: ActdBackupDamaged
        expr: actd_backup_verification_failed > 0 or time() - actd_backup_vanished_timestamp_seconds < 3600
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has found files of its backup damaged or gone."}
      - alert: ActdRepairWaits
        expr: actd_repair_held_info > 0 or actd_repair_waiting_info > 0 or actd_store_damaged_info > 0
        for: 10m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} knows of a repair that does not finish."}
      - alert: ActdDiskWasLost
        expr: actd_repair_lost_disk_info > 0 or actd_rolled_back > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} knows of a voter that has lost its disk."}
      - alert: ActdDataInDoubt
        expr: actd_store_dispute_info > 0 or actd_store_undecided > 0 or actd_log_diverged_info > 0 or actd_log_deleted_info > 0 or actd_log_damaged_info > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has found data that differs or is deleted."}
      - alert: ActdTwoTimelines
        expr: actd_timeline_other_info > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} hears another cluster with its id."}
      - alert: ActdUnsharedWrites
        expr: actd_unshared_writes_info > 0 or actd_timeline_vanished_info > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has set data aside with writes that the cluster may lack."}
      - alert: ActdMemberAwaited
        expr: actd_repair_awaited_info > 0
        for: 30m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} waits for a member to return after a recovery or a restore."}
      - alert: ActdRotationUnfinished
        expr: actd_tls_rotation_unfinished > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has begun a rotation of its CAs, and still trusts the old ones."}
      - alert: ActdScrubOverdue
        expr: time() - (actd_store_scrub_timestamp_seconds > 0 or process_start_time_seconds) > 3600 + 3 * (actd_store_scrub_interval_seconds > 0)
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} does not finish reading its store for damage."}
      - alert: ActdCertificateExpires
        expr: actd_tls_certificate_expiry_timestamp_seconds{renews!="true"} - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has a certificate or CA that expires within two weeks."}
      - alert: ActdRenewalOverdue
        expr: actd_tls_certificate_renewal_overdue > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} does not renew its certificates."}
      - alert: ActdAuthTurnedOff
        expr: actd_auth_enabled == 0 and max_over_time(actd_auth_enabled[1d]) == 1
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} no longer checks the rights of its users."}
      - alert: ActdAuditLinesLost
        expr: increase(actd_audit_lines_lost_total[15m]) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} loses lines of its audit log."}
      - alert: ActdRequestsRefused
        expr: sum without (client) (rate(actd_requests_refused_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is overloaded, and refuses requests."}
      - alert: ActdSourceNotFollowed
        expr: actd_feeder_problems > 0 or actd_feeder_lag_seconds > 60
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has a problem with the etcd or the backup that it follows."}
      - alert: ActdNoFeeder
        expr: actd_following == 1 unless on (job) actd_feeder_lag_seconds
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} is a read-only copy that follows nothing."}
      - alert: ActdInternalErrors
        expr: increase(actd_internal_errors_total[1h]) > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has met a bug, and its log has the traceback."}
