//! The rulesets under test: where their frames are sent, and how they are loaded and removed.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use onemac_rules::{DesiredState, Lease, Probes, Protocol, Service, SliceState, ruleset};

use super::lab::{self, CLUSTER_MAC, INTERFACE, INTERFACE_MAC, MULTICAST_MAC, VIP4, VIP6};
use super::product::{ClusterSize, OnemacCli};

/// Contender names that the performance targets refer to.
pub const BARE: &str = "bare ingress drop";
pub const ONEMAC: &str = "onemac";
pub const ONEMAC_FEW_SLICES: &str = "onemac, 16 slices";
pub const ONEMAC_MANY_SLICES: &str = "onemac, 4096 slices";
pub const ONEMAC_MANY_VIPS: &str = "onemac, 32 VIPs";
pub const ONE_SERVICE: &str = "onemac, 1 service";
pub const TWO_SERVICES: &str = "onemac, 2 services";
pub const TWO_SERVICES_CATCH_ALL: &str = "onemac, 2 services, the rest";
pub const MANY_SERVICES: &str = "onemac, 32 services";
pub const MANY_SERVICES_CATCH_ALL: &str = "onemac, 32 services, the rest";
pub const XT_CLUSTER: &str = "xt_cluster recipe";
pub const XT_CLUSTER_EMULATED: &str = "xt_cluster recipe, EMULATED";

/// Number of clients that are probed to find those that a contender rejects.
pub const PROBED_CLIENTS: u32 = 1024;
/// Number of rejected clients whose packets are timed, in random order. The injector requires a
/// power of two. The number is large enough that lookups do not always hit the same entry.
pub const CLIENTS: usize = 256;

/// A ruleset in the form in which it is loaded into the kernel.
#[derive(Debug)]
enum Rules {
    /// No rules. The XDP program itself drops the frames.
    Xdp,
    /// Text for `nft -f`.
    Nft(String),
    /// Input for the given variant of `iptables-restore`.
    Iptables { flavour: String, text: String },
}

/// The hook at which frames that pass the rules are observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObserverHook {
    /// After all other chains on the interface's ingress hook.
    Ingress,
    /// After all other chains on the input hook.
    Input,
}

/// How to determine which clients a contender rejects.
#[derive(Debug)]
pub enum RejectedClients {
    /// The contender owns no clients, so it rejects all of them.
    All,
    /// It rejects the clients that are not observed after its rules. At least one client must be
    /// observed.
    Unobserved,
    /// It rejects the clients that onemac reports. They cannot be found by observation, because
    /// onemac's rules pass no client unless an agent is renewing the lease.
    Listed(Vec<IpAddr>),
}

/// A ruleset under test, shown as one row of the results table.
#[derive(Debug)]
pub struct Contender {
    /// Name shown in the results table.
    pub name: String,
    /// Human-readable description, included in the JSON output.
    pub description: String,
    /// Destination IP address of the test frames.
    pub vip: IpAddr,
    /// Destination MAC address of the test frames.
    pub mac: [u8; 6],
    /// Hook at which a rejected frame must not be seen.
    pub witness: ObserverHook,
    /// The clients that this contender rejects.
    pub share: RejectedClients,
    rules: Rules,
}

impl Contender {
    fn new(name: &str, what: &str, rules: Rules) -> Contender {
        Contender {
            name: name.into(),
            description: what.into(),
            vip: VIP4.into(),
            mac: CLUSTER_MAC,
            witness: ObserverHook::Ingress,
            share: RejectedClients::Unobserved,
            rules,
        }
    }

    /// Reads the rules from a user-supplied nft file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read.
    pub fn from_file(path: &Path) -> Result<Contender> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        let name = path
            .file_stem()
            .unwrap_or(path.as_os_str())
            .to_string_lossy();
        Ok(Contender::new(
            &name,
            &path.display().to_string(),
            Rules::Nft(text),
        ))
    }

    /// Whether the XDP program does all the work, without rules.
    pub fn is_xdp(&self) -> bool {
        matches!(self.rules, Rules::Xdp)
    }

    /// Loads the rules into the kernel. No other rules may be loaded.
    ///
    /// # Errors
    /// Returns an error if nft or iptables fails.
    pub fn load(&self) -> Result<()> {
        match &self.rules {
            Rules::Xdp => Ok(()),
            Rules::Nft(text) => lab::run_with_input("nft", &["-f", "-"], text).map(drop),
            Rules::Iptables { flavour, text } => {
                lab::run_with_input(&format!("iptables-{flavour}-restore"), &[], text).map(drop)
            }
        }
        .with_context(|| format!("loading the rules of \"{}\"", self.name))
    }

    /// Removes all rules from the kernel.
    ///
    /// # Errors
    /// Returns an error if nft or iptables fails.
    pub fn unload(&self) -> Result<()> {
        if let Rules::Iptables { flavour, text } = &self.rules
            && flavour == "legacy"
        {
            for table in text.lines().filter_map(|line| line.strip_prefix('*')) {
                lab::run("iptables-legacy", &["-t", table, "-F"])?;
            }
        }
        lab::run("nft", &["flush", "ruleset"]).map(drop)
    }
}

/// Returns contenders for onemac with its default settings, and with variations that should not
/// affect the cost.
///
/// # Errors
/// Returns an error if onemac's rules cannot be generated.
pub fn onemac_contenders() -> Result<Vec<Contender>> {
    let usual = ClusterSize {
        slices: 1024,
        vips4: vips4(1),
        vips6: vec![VIP6],
    };
    let shapes = [
        (ONEMAC, usual.clone()),
        (
            ONEMAC_FEW_SLICES,
            ClusterSize {
                slices: 16,
                ..usual.clone()
            },
        ),
        (
            ONEMAC_MANY_SLICES,
            ClusterSize {
                slices: 4096,
                ..usual.clone()
            },
        ),
        (
            ONEMAC_MANY_VIPS,
            ClusterSize {
                vips4: vips4(32),
                ..usual.clone()
            },
        ),
    ];
    let mut ours = Vec::new();
    for (name, shape) in &shapes {
        let product = OnemacCli::new(shape)?;
        let what = format!(
            "the product's rules on one of four hosts: {} slices, {} VIPs",
            shape.slices,
            shape.vips4.len() + shape.vips6.len()
        );
        let mut row = Contender::new(name, &what, Rules::Nft(product.rules()?));
        row.share = list_rejected_clients(&product, row.vip)?;
        ours.push(row);
    }
    let product = OnemacCli::new(&usual)?;
    let mut v6 = Contender::new(
        "onemac, IPv6",
        "as onemac, by IPv6",
        Rules::Nft(product.rules()?),
    );
    v6.vip = VIP6.into();
    v6.share = list_rejected_clients(&product, v6.vip)?;
    ours.push(v6);
    Ok(ours)
}

/// Finds as many clients owned by other hosts as the measurement needs.
fn list_rejected_clients(product: &OnemacCli, vip: IpAddr) -> Result<RejectedClients> {
    let mut rejected = Vec::new();
    for number in 0..PROBED_CLIENTS {
        let client = client(vip, number);
        if product.rejects(client)? {
            rejected.push(client);
        }
        if rejected.len() == CLIENTS {
            break;
        }
    }
    Ok(RejectedClients::Listed(rejected))
}

/// Renders rules for the given services with a valid lease, which `onemac plan` cannot print.
fn rules_for_services(services: Vec<Service>) -> String {
    ruleset(&desired_state(services)).to_nft()
}

/// Returns the desired state of a host that has the given services and a valid lease.
pub fn desired_state(services: Vec<Service>) -> DesiredState {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    DesiredState {
        table: onemac_rules::TABLE,
        interface: INTERFACE.into(),
        interface_mac: INTERFACE_MAC.into(),
        indexes: Default::default(),
        prefixes: Default::default(),
        macvlan: "onemac0".into(),
        second_mask: false,
        has_former_maps: false,
        forwarding_guard: Default::default(),
        cluster_mac: CLUSTER_MAC.into(),
        vips: vec![VIP4.into(), VIP6.into()],
        router: false,
        slices: SLICES,
        seed: 0x5eed_0dec,
        services,
        addresses: Vec::new(),
        forwards: Vec::new(),
        gateway: None,
        serves_directors: false,
        test_clients: Default::default(),
        remote_connections: Default::default(),
        just_moved: false,
        nameservers: Default::default(),
        compared: Vec::new(),
        watched: Default::default(),
        has_local_dnat: false,
        host_firewall: Default::default(),
        is_network_routed: false,
        counts_reverse_path_failures: false,
        internal_interfaces: Default::default(),
        gossip: None,
        probes: Some(Probes {
            port: 7946,
            ..Probes::default()
        }),
        // Each measurement starts with a fresh lease.
        lease: Some(Lease {
            timeout: LEASE,
            deadline_unix_ns: now.as_nanos() as u64 + LEASE.as_nanos() as u64,
        }),
        connections: 0,
        longest_lease: LEASE,
        token: Default::default(),
    }
}

/// Number of slices in the rulesets generated here.
pub const SLICES: u32 = 1024;

const LEASE: Duration = Duration::from_hours(1);

/// Returns contenders for onemac with varying numbers of services, where the host owns a quarter of
/// each service's slices. The frames are addressed either to a port-based service or to the
/// catch-all service.
pub fn multi_service_contenders() -> Vec<Contender> {
    let quarter = |service: Service| service.owning((0..SLICES).step_by(4));
    let rest = || quarter(Service::catch_all("default", true));
    // The frames go to UDP port 53, or TCP port 80.
    let theirs = |name: &str, ports: &[(Protocol, u16)]| {
        quarter(Service {
            ports: Some(
                ports
                    .iter()
                    .map(|&(protocol, port)| (protocol, port.into()))
                    .collect(),
            ),
            ..Service::catch_all(name, true)
        })
    };
    let frames = || theirs("web", &[(Protocol::Udp, 53), (Protocol::Tcp, 80)]);
    let others = |count: u16| {
        (0..count).map(move |n| {
            let ports = [(Protocol::Udp, 1024 + 7 * n), (Protocol::Tcp, 1024 + 7 * n)];
            theirs(&format!("s{n}"), &ports)
        })
    };
    let rows = [
        (ONE_SERVICE, "one service", Vec::new()),
        (
            TWO_SERVICES,
            "frames for a service with a port",
            vec![frames()],
        ),
        (
            TWO_SERVICES_CATCH_ALL,
            "frames for the service that takes the rest",
            others(1).collect(),
        ),
        (
            MANY_SERVICES,
            "frames for a service with a port",
            others(30).chain([frames()]).collect(),
        ),
        (
            MANY_SERVICES_CATCH_ALL,
            "frames for the service that takes the rest",
            others(31).collect(),
        ),
    ];
    rows.map(|(name, what, mut services)| {
        services.push(rest());
        Contender::new(name, what, Rules::Nft(rules_for_services(services)))
    })
    .into()
}

/// Rules that run last on the input hook and drop accepted packets, so that processing ends the
/// same way for every contender.
const SINK: &str = "table inet sink {\n chain input {\n  type filter hook input priority 100; policy drop;\n }\n}\n";

/// Returns contenders for onemac's rules that accept packets, with and without connection tracking,
/// plus a baseline with no rules.
///
/// # Errors
/// Returns an error if one of the additional rule `files` cannot be read.
pub fn accepting_contenders(files: &[PathBuf]) -> Result<Vec<Contender>> {
    let all = |state, tracked| {
        let slices = (0..SLICES).map(|n| (n, state)).collect();
        rules_for_services(vec![Service {
            slices,
            ..Service::catch_all("default", tracked)
        }])
    };
    let built_in = [
        (
            "no rules",
            "nothing but the end that all have",
            String::new(),
        ),
        (
            "own, untracked",
            "no connection is followed",
            all(SliceState::Own, false),
        ),
        (
            "own",
            "connections are followed",
            all(SliceState::Own, true),
        ),
        (
            "shared",
            "a slice that has come lately",
            all(SliceState::Shared, true),
        ),
    ]
    .map(|(name, what, text)| Ok(Contender::new(name, what, Rules::Nft(text))));
    let accepting = |mut contender: Contender| {
        if let Rules::Nft(text) = &mut contender.rules {
            // Without rules, frames must be addressed to the interface's own MAC. With rules, such
            // frames would cost more because they are recorded.
            if text.is_empty() {
                contender.mac = INTERFACE_MAC;
            }
            *text += SINK;
        }
        Contender {
            share: RejectedClients::All,
            witness: ObserverHook::Input,
            ..contender
        }
    };
    let tried = files.iter().map(|file| Contender::from_file(file));
    built_in
        .into_iter()
        .chain(tried)
        .map(|contender| contender.map(accepting))
        .collect()
}

/// Returns the contenders other than onemac. Must be called inside the namespace, because it probes
/// the kernel for xt_cluster.
///
/// # Errors
/// Returns an error if iptables is not installed.
pub fn baseline_contenders(flavour: &str, emulate: bool) -> Result<Vec<Contender>> {
    let bare = format!(
        "table netdev bare {{\n chain ingress {{\n  type filter hook ingress device \"{INTERFACE}\" priority 0; \
         policy accept;\n  drop\n }}\n}}\n"
    );
    let what = "one nft rule at netdev ingress: drop";
    let mut bare4 = Contender::new(BARE, what, Rules::Nft(bare.clone()));
    bare4.share = RejectedClients::All;
    let mut bare6 = Contender::new("bare ingress drop, IPv6", what, Rules::Nft(bare));
    bare6.share = RejectedClients::All;
    bare6.vip = VIP6.into();
    Ok(vec![
        bare4,
        Contender::new(
            "XDP drop",
            "two BPF instructions, before the stack; for reference",
            Rules::Xdp,
        ),
        xt_cluster(flavour, emulate)?,
        recipe_2001(flavour),
        bare6,
    ])
}

/// Builds the recipe from the "cluster" section of iptables-extensions(8), for node 1 of 4 on one
/// interface. The arptables part is omitted because IPv4 packets never traverse it.
fn xt_cluster(flavour: &str, emulate: bool) -> Result<Contender> {
    let text = format!(
        "*mangle\n\
         -A PREROUTING -i {INTERFACE} -m cluster --cluster-total-nodes 4 --cluster-local-node 1 \
         --cluster-hash-seed 0xdeadbeef -j MARK --set-mark 0xffff\n\
         -A PREROUTING -i {INTERFACE} -m mark ! --mark 0xffff -j DROP\n\
         COMMIT\n"
    );
    let what = format!(
        "iptables-extensions(8), cluster: two rules in mangle PREROUTING (iptables-{flavour})"
    );
    let rules = Rules::Iptables {
        flavour: flavour.into(),
        text,
    };
    let mut cluster = Contender::new(XT_CLUSTER, &what, rules);
    // The man page requires this sysctl, which exists only after conntrack is loaded.
    let present = cluster
        .load()
        .and_then(|()| lab::sysctl("net/netfilter/nf_conntrack_tcp_loose", "0"));
    cluster.unload()?;
    if emulate || present.is_err() {
        if let Err(error) = present {
            eprintln!(
                "reject: WARNING: this kernel has no xt_cluster ({error:#}); it is EMULATED with \
                 nft"
            );
        }
        // The emulation uses the same hook and order as the original, and also takes the client
        // address from conntrack.
        let text = format!(
            "table ip cluster {{\n chain prerouting {{\n  type filter hook prerouting priority mangle; policy \
             accept;\n  iifname \"{INTERFACE}\" jhash ct original ip saddr mod 4 seed 0xdeadbeef == 0 meta mark \
             set 0xffff\n  iifname \"{INTERFACE}\" meta mark != 0xffff drop\n }}\n}}\n"
        );
        let what = "NOT xt_cluster: two nft rules in its place that do the same (hash of \
                    conntrack's client)";
        cluster = Contender::new(XT_CLUSTER_EMULATED, what, Rules::Nft(text));
    }
    cluster.mac = MULTICAST_MAC;
    cluster.witness = ObserverHook::Input;
    Ok(cluster)
}

/// Reconstructs the technique published in 2001 from its description, for host 0 of 4. All hosts
/// share one MAC address, and the INPUT chain selects clients by the low bits of their address.
fn recipe_2001(flavour: &str) -> Contender {
    let mut text = String::from(
        "*filter\n-A INPUT -i lo -j ACCEPT\n-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT\n",
    );
    for residue in 0..4 {
        let target = if residue == 0 { "ACCEPT" } else { "DROP" };
        text += &format!("-A INPUT -d {VIP4} -s 0.0.0.{residue}/0.0.0.3 -j {target}\n");
    }
    text += "COMMIT\n";
    let what =
        format!("six rules in filter INPUT, clients by address modulo 4 (iptables-{flavour})");
    let rules = Rules::Iptables {
        flavour: flavour.into(),
        text,
    };
    let mut recipe = Contender::new("2001 recipe", &what, rules);
    recipe.mac = INTERFACE_MAC;
    recipe.witness = ObserverHook::Input;
    recipe
}

/// Returns `count` IPv4 VIPs, including the one that is measured. The others are scattered over a
/// /16 so that they cannot be merged into a prefix.
fn vips4(count: usize) -> Vec<Ipv4Addr> {
    let strewn = (1u32..).map(|n| {
        let bytes = n.wrapping_mul(40_503).to_be_bytes();
        Ipv4Addr::new(198, 51, bytes[2], bytes[3])
    });
    std::iter::once(VIP4).chain(strewn).take(count).collect()
}

/// Returns client address `number` in the address family of `vip`.
pub fn client(vip: IpAddr, number: u32) -> IpAddr {
    // The step is coprime to the range, so no address repeats and consecutive clients are far
    // apart.
    let strewn = number.wrapping_mul(2_654_435_761);
    match vip {
        IpAddr::V4(_) => Ipv4Addr::from(0x0a00_0000 | (strewn & 0x00ff_ffff)).into(),
        IpAddr::V6(_) => {
            let bits = (0x2001_0db9_u128 << 96) | (u128::from(strewn) << 64) | 7;
            Ipv6Addr::from(bits).into()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn clients_and_vips_are_unique() {
        for vip in [IpAddr::V4(VIP4), IpAddr::V6(VIP6)] {
            let clients: BTreeSet<IpAddr> = (0..4096).map(|n| client(vip, n)).collect();
            assert_eq!(clients.len(), 4096);
        }
        assert_eq!(vips4(32).into_iter().collect::<BTreeSet<_>>().len(), 32);
    }
}
