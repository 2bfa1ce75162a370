//! The keepalived setups in `setups/`, and which host must serve at each stage.
//!
//! The stages are: the start; the check fails on the active host; it fails on all hosts; the other
//! hosts recover; the first one recovers; the active host loses power; it boots again. Setups
//! without a check skip the four stages in the middle. At each stage, `h1+h2` means that h1 serves
//! the first VIP and h2 the second, and `-` that clients get no reply.

use self::Clients::{Lan, Routed, SecondSubnet};
use self::Fault::{Service, Uplink};
use super::Placement::{self, EveryHost, Master};
use super::Program;

#[derive(Clone, Copy)]
pub struct Setup {
    pub name: &'static str,
    pub hosts: u8,
    pub clients: Clients,
    pub fault: Option<Fault>,
    /// Options of `onemac import keepalived`.
    pub options: &'static [&'static str],
    pub keepalived: &'static str,
    pub onemac: &'static str,
    /// The interface on which keepalived's master has the VIPs.
    interface: &'static str,
    /// Whether the imported config has `vips`. Otherwise, the VIPs are where keepalived has them.
    has_vips: bool,
    /// For each stage, the first letter of the state that each host's notify scripts have recorded,
    /// or `?` for a host that is off. The same is expected of both programs.
    pub notified: &'static str,
    /// The note that the import must print when it exits with code 1. If this is `None`, the import
    /// must exit with code 0.
    pub note: Option<&'static str>,
    /// Edits the imported config as the notes advise.
    pub advice: fn(String, &str) -> String,
    /// Whether the script fails for a single run after the start, which must disturb nothing.
    pub fails_once: bool,
    /// A route that only the active host may have after the start.
    pub route: Option<&'static str>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Clients {
    /// The clients are behind the router and connect to these VIPs.
    Routed(&'static [&'static str]),
    /// The clients are on the hosts' network, in a subnet where the VIP is the hosts' only address.
    SecondSubnet,
    /// The clients are on the hosts' network and use the VIP as their gateway, with one long-lived
    /// UDP session through it.
    Lan,
}

/// The fault that makes a host's check fail.
#[derive(Clone, Copy)]
pub enum Fault {
    /// The service that the script probes stops. The host can still reply to clients, which shows
    /// whether it has the VIP.
    Service,
    /// eth1 loses its link.
    Uplink,
}

const TWO_VIPS: Clients = Routed(&["192.0.2.53", "192.0.2.54"]);
const FAILS_BACK: &str = "h1 h2 h1";
const STAYS: &str = "h1 h2 h2";
const FAULT_STATE: &str = "h1 h2 - h2 h1 h2 h1";
const WEIGHTED: &str = "h1 h2 h1 h2 h1 h2 h1";
const NEVER_MOVES: &str = "h1 h1 h1 h1 h1 h2 h1";

pub fn all() -> Vec<Setup> {
    let groups = [
        elections(),
        scripts_and_groups(),
        routes_and_advice(),
        known_differences(),
    ];
    groups.into_iter().flatten().collect()
}

fn elections() -> Vec<Setup> {
    vec![
        same("master-backup", FAILS_BACK),
        same("unicast", "h1+h1 h2+h2 h1+h1").clients(TWO_VIPS),
        same("second-preferred", "h2 h1 h2"),
        same("master-with-low-priority", "h2 h1 h2"),
        same("nopreempt", STAYS),
        same("equal-priorities", STAYS),
        same("nopreempt-on-master", FAILS_BACK),
        same("preempt-delay", FAILS_BACK),
        same("script", FAULT_STATE).fault(Service),
        same("negative-weight", WEIGHTED).fault(Service),
        same("positive-weight", WEIGHTED).fault(Service),
        same("reversed-script", FAULT_STATE).fault(Service),
        same("database", "h1 h2 - h2 h2 h1 h1").fault(Service),
        same("two-scripts", FAULT_STATE).fault(Service),
        same("crossed", "h1+h2 h2+h2 -+- h2+h2 h1+h2 h2+h2 h1+h2")
            .clients(TWO_VIPS)
            .fault(Service),
        same("sync-group", "h1+h1 h2+h2 -+- h2+h2 h1+h1 h2+h2 h1+h1")
            .clients(TWO_VIPS)
            .fault(Service),
        same("dual-stack", "h1+h1 h2+h2 h1+h1")
            .clients(Routed(&["192.0.2.53", "2001:db8:0:1::53"])),
        Setup {
            hosts: 3,
            ..same("three-nodes", "h1 h3 - h3 h1 h3 h1").fault(Service)
        },
        same("shared-file", "h2 h1 h2"),
        same("shared-file-parameters", WEIGHTED).fault(Service),
        same("second-subnet", FAILS_BACK).clients(SecondSubnet),
        Setup {
            interface: "vrrp.35",
            ..same("virtual-mac", FAILS_BACK)
        },
        Setup {
            options: &["--no-router"],
            ..same("track-interface", FAULT_STATE).fault(Uplink)
        },
        Setup {
            options: &["--router"],
            has_vips: true,
            ..same("gateway", FAULT_STATE).clients(Lan).fault(Uplink)
        },
        Setup {
            options: &["--router"],
            has_vips: true,
            ..same("gateway-script", WEIGHTED).clients(Lan).fault(Service)
        },
        same("own-real-server", FAILS_BACK),
        Setup {
            options: &["--no-router"],
            ..same("weighted-interface", WEIGHTED).fault(Uplink)
        },
        Setup {
            options: &["--no-router"],
            ..same("interface-and-script", FAULT_STATE).fault(Uplink)
        },
    ]
}

fn scripts_and_groups() -> Vec<Setup> {
    vec![
        Setup {
            notified: "MB FM FF FM MB ?M MB",
            ..same("notify", FAULT_STATE).fault(Service)
        },
        Setup {
            notified: "MB BM MB BM MB ?M MB",
            ..same("notify-general", WEIGHTED).fault(Service)
        },
        Setup {
            notified: "MB ?M BM",
            ..same("notify-sync-group", "h1+h1 h2+h2 h2+h2").clients(TWO_VIPS)
        },
        Setup {
            fails_once: true,
            has_vips: false,
            ..same("one-failure", FAILS_BACK)
        },
        same("group-weight", WEIGHTED).fault(Service),
        Setup {
            notified: "MB ?M MB",
            ..same("notify-repeated", FAILS_BACK)
        },
        same("script-below", FAILS_BACK),
        Setup {
            has_vips: true,
            ..same("weight-in-sync-group", NEVER_MOVES).fault(Service)
        },
    ]
}

fn routes_and_advice() -> Vec<Setup> {
    vec![
        advised(
            "missing-script",
            FAILS_BACK,
            "does not exist",
            |config, _| without_line(&config, "check: {"),
        )
        .checked(),
        advised(
            "added-weights",
            WEIGHTED,
            "no longer add up",
            |config, _| without_line(&config, "/bin/false"),
        )
        .fault(Service),
        Setup {
            options: &["--no-router"],
            route: Some("203.0.113.0/24"),
            ..same("virtual-routes", FAILS_BACK)
        },
        Setup {
            options: &["--no-router"],
            route: Some("203.0.113.0/24"),
            ..advised(
                "virtual-routes-mtu",
                FAILS_BACK,
                "add these two entries",
                add_hooks_from_note,
            )
        },
        advised(
            "no-shebang",
            FAILS_BACK,
            "a valid `#!` line",
            |config, _| without_line(&config, "check: {"),
        )
        .checked(),
        advised(
            "owner-weight",
            NEVER_MOVES,
            "at priority 255",
            |config, _| without_line(&config, "check: {"),
        )
        .fault(Service),
        Setup {
            keepalived: "h1 h2 - - - - h1",
            ..advised(
                "stops-keepalived",
                "h1 h2 - h2 h2 h1 h1",
                "replace that command with `exit 1`",
                exit_instead_of_kill,
            )
            .fault(Service)
        },
    ]
}

fn known_differences() -> Vec<Setup> {
    vec![
        differs(
            "weight-on-one-member",
            NEVER_MOVES,
            WEIGHTED,
            "only move together",
        )
        .fault(Service),
        differs(
            "weight-too-small",
            NEVER_MOVES,
            WEIGHTED,
            "only lowers the priority to 130",
        )
        .fault(Service),
        differs(
            "weight-with-nopreempt",
            "h1 h1 h1 h1 h1 h2 h2",
            "h1 h2 h2 h2 h2 h1 h1",
            "with `nopreempt`",
        )
        .fault(Service),
        differs(
            "script-on-master-only",
            "h1 h2 h2 h2 h1 h2 h1",
            FAULT_STATE,
            "track different scripts",
        )
        .fault(Service),
        differs(
            "notify-on-master-only",
            FAILS_BACK,
            FAILS_BACK,
            "different notify scripts",
        ),
    ]
}

fn same(name: &'static str, stages: &'static str) -> Setup {
    let clients = Routed(&["192.0.2.53"]);
    Setup {
        name,
        hosts: 2,
        clients,
        fault: None,
        options: &[],
        keepalived: stages,
        onemac: stages,
        interface: "eth0",
        has_vips: true,
        notified: "",
        note: None,
        advice: |config, _| config,
        fails_once: false,
        route: None,
    }
}

fn differs(
    name: &'static str,
    keepalived: &'static str,
    onemac: &'static str,
    note: &'static str,
) -> Setup {
    Setup {
        onemac,
        note: Some(note),
        ..same(name, keepalived)
    }
}

/// A setup that behaves as it does under keepalived once the advice of the note has been followed.
fn advised(
    name: &'static str,
    stages: &'static str,
    note: &'static str,
    advice: fn(String, &str) -> String,
) -> Setup {
    Setup {
        note: Some(note),
        advice,
        ..same(name, stages)
    }
}

fn without_line(config: &str, text: &str) -> String {
    config
        .lines()
        .filter(|line| !line.contains(text))
        .flat_map(|line| [line, "\n"])
        .collect()
}

fn exit_instead_of_kill(config: String, _: &str) -> String {
    let Some((head, rest)) = config.rsplit_once("kill $(") else {
        return config;
    };
    format!(
        "{head}exit 1{}",
        rest.split_once(')').map_or("", |(_, tail)| tail)
    )
}

fn add_hooks_from_note(config: String, notes: &str) -> String {
    let hooks: Vec<&str> = notes
        .split('`')
        .filter(|part| part.starts_with("{ when"))
        .collect();
    config + "    role_hooks: [" + &hooks.join(", ") + "]\n"
}

impl Setup {
    /// A setup whose import needs no options and no edits, and must print this note.
    pub fn with_note(note: &'static str) -> Self {
        differs("", "", "", note)
    }

    pub(super) fn placement(&self, program: Program) -> Placement {
        if program == Program::Onemac && self.has_vips {
            EveryHost
        } else {
            Master(self.interface)
        }
    }

    fn clients(self, clients: Clients) -> Self {
        Setup { clients, ..self }
    }

    fn fault(self, fault: Fault) -> Self {
        Setup {
            fault: Some(fault),
            ..self.checked()
        }
    }

    /// A setup whose import has a check, and therefore `addresses`.
    fn checked(self) -> Self {
        Setup {
            has_vips: false,
            ..self
        }
    }
}
