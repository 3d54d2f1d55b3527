"""The record of what common requests cost, in counts that do not depend on the machine."""
