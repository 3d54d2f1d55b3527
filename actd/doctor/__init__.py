"""What is wrong with a cluster, the evidence, and the command that repairs it (docs/doctor.md)."""

from actd.doctor.doctor import Doctor
from actd.doctor.findings import ROOT_ONLY_KINDS, Finding
from actd.doctor.reading import MemberReading, Reading

__all__ = ["ROOT_ONLY_KINDS", "Doctor", "Finding", "MemberReading", "Reading"]
