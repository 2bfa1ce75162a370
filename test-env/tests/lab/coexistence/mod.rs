//! onemac beside other software on a host: policy routing, NAT, VPNs, containers and firewall reloads.
