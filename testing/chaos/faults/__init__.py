"""The faults of chaos runs: of processes, the network, disks, clocks and the membership."""
