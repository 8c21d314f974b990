"""Emulate the links of a `[network]` table with real packets (Linux; root is not required).

    with emulate(experiment.network, processes=[[0], [1]]) as network:
        server = Popen(command_in(network.server_pid, [...]))  # listens on 0.0.0.0
        device = Popen(command_in(network.device_pids[0], [...]))  # connects to server_host(0)
        network.start_clock()  # outages and traces count from here

Every process has its own network namespace. Each link consists of two pairs of virtual Ethernet
(veth) interfaces. A relay process forwards packets between the pairs, and delays or drops them.
The emulator therefore needs neither the kernel's netem module nor /dev/net/tun.
"""
