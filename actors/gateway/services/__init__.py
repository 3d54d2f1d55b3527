"""One module or folder for each of etcd's services. Each registers its methods, messages and timers with the core."""
