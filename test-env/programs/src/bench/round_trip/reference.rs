//! Machines without an agent, with which a cluster host is compared.

use anyhow::Result;
use onemac_test_env::{Lab, Netns, addr};

/// Creates a machine with the addresses of the first host, on a port outside the switch's bridge.
pub fn machine(lab: &Lab, port: &str) -> Result<Netns> {
    let host = lab.host(1);
    let machine = Netns::create(&format!("{}{port}", lab.prefix()))?;
    lab.switch().netns().ip(&format!(
        "link add name {port} up type veth peer name eth0 address {} netns {}",
        host.mac(),
        machine.name()
    ))?;

    machine.ip("link set lo up\nlink set eth0 up")?;
    machine.ip(&format!("addr add {}/24 dev eth0", host.v4()))?;
    machine.ip(&format!("addr add {}/32 dev eth0", addr::VIP4))?;
    machine.ip(&format!("addr add {}/64 dev eth0 nodad", host.v6()))?;
    machine.ip(&format!("route add default via {}", addr::ROUTER4))?;
    machine.ip(&format!("route add ::/0 via {}", addr::ROUTER6))?;
    pin_router_mac(&machine)?;
    Ok(machine)
}

/// Keeps address resolution out of the measurement.
pub fn pin_router_mac(machine: &Netns) -> Result<()> {
    for router in [addr::ROUTER4.to_string(), addr::ROUTER6.to_string()] {
        machine.ip(&format!(
            "neigh replace {router} lladdr {} dev eth0 nud permanent",
            addr::ROUTER_MAC
        ))?;
    }
    Ok(())
}

/// Returns the least rules for a host that serves the packets itself.
pub fn serving_rules(own_mac: &str) -> String {
    let deliver = format!(
        "@ll,0,48 set 0x{} meta pkttype set host accept",
        hex(own_mac)
    );
    least_rules(own_mac, &deliver)
}

/// Returns the least rules for a director, which remembers each connection and forwards it.
pub fn director_rules(own_mac: &str) -> String {
    let macs = hex(addr::NEIGHBOUR_MAC) + &hex(own_mac);
    let forward =
        format!("update @open {{ @nh,96,64 . @th,0,32 }} @ll,0,96 set 0x{macs} fwd to eth0");
    least_rules(own_mac, &forward)
}

/// The rules hash the client, look up a lease that never ends, hide the cluster MAC, and track
/// everything except UDP at the VIP.
fn least_rules(own_mac: &str, action: &str) -> String {
    let vip = addr::VIP4.to_bits();
    let cluster_mac_end = &hex(addr::CLUSTER_MAC)[4..];
    let slices: Vec<String> = (0..1024)
        .map(|slice| format!("{slice} : goto leased"))
        .collect();
    let slices = slices.join(", ");

    format!(
        "table netdev least {{
            set lease {{ typeof meta time; size 512; flags dynamic,timeout; elements = {{ 0 }}; }}
            set open {{ typeof @nh,96,64 . @th,0,32; size 65536; flags dynamic; timeout 1m; }}
            chain leased {{ meta time & 0 @lease {action}; drop; }}
            map slices {{ typeof numgen inc mod 1024 : verdict; size 1024;
                elements = {{ {slices} }}; }}
            chain in {{ type filter hook ingress device eth0 priority 0;
                @nh,128,32 {vip} jhash @nh,96,32 mod 1024 seed 1 vmap @slices; }}
            chain out {{ type filter hook egress device eth0 priority 0;
                @ll,64,32 0x{cluster_mac_end} ether saddr set {own_mac}; }}
        }}
        table inet least {{
            chain in {{ type filter hook prerouting priority raw;
                @nh,128,32 {vip} @nh,72,8 17 notrack; }}
            chain out {{ type filter hook output priority raw;
                @nh,96,32 {vip} @nh,72,8 17 notrack; }}
            chain known {{ ct state established accept; }}
        }}"
    )
}

fn hex(mac: &str) -> String {
    mac.replace(':', "")
}
