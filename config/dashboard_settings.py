"""The section `[dashboard]` of the cluster file."""

from pydantic import BaseModel, ConfigDict, Field


class DashboardConfig(BaseModel):
    """Web pages that show the cluster, in a process of their own. Without this section there are none."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    listen: str = Field("127.0.0.1:2382", description="address of the pages")
    host_names: tuple[str, ...] = Field((), description="other names under which browsers reach the pages")
    allow_insecure_listen: bool = Field(
        False, description="allow a non-loopback address: passwords and data would be plain text on the network"
    )
    curve_key: str = Field("", description="the dashboard's `.key_secret` file, if nodes use CURVE")
    curve_servers: str = Field("", description="the nodes' `.key` file, if they use CURVE")
    ca_file: str = Field("", description="CA of the nodes' certificates, to read their metrics")
