//! Conditions that concern the load of a service, and their messages.

use onemac_config::Balance;
use onemac_decisions::overload::{OverloadedHost, SignalError};

use super::codes::{Code, service};
use super::text::Text;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadFault {
    /// The servers on `hosts` keep dropping or delaying requests.
    Overloaded {
        service: String,
        hosts: Vec<OverloadedHost>,
        hosts_with_room: Vec<String>,
        /// Whether the overload has been severe for a minute.
        is_critical: bool,
        /// `None` if the service cannot have `balance`.
        balance: Option<Balance>,
    },
    /// This host cannot tell whether its server keeps up.
    NoSignal { service: String, error: SignalError },
}

impl LoadFault {
    pub fn code(&self) -> &'static Code {
        match self {
            Self::Overloaded { .. } => &service::SERVICE_OVERLOADED,
            Self::NoSignal { .. } => &service::LOAD_SIGNAL_MISSING,
        }
    }

    pub fn text(&self) -> Text {
        match self {
            Self::Overloaded {
                service,
                hosts,
                hosts_with_room,
                balance,
                ..
            } => overloaded_text(service, hosts, hosts_with_room, *balance),
            Self::NoSignal { service, error } => Text::new(
                format!("service {service} has no load signal on this host: {error}"),
                "give the service a `load_signal` command that prints a number from 0 to 100; \
                 until then, this host returns to its configured weight",
            ),
        }
    }
}

fn overloaded_text(
    service: &str,
    hosts: &[OverloadedHost],
    hosts_with_room: &[String],
    balance: Option<Balance>,
) -> Text {
    let names: Vec<&str> = hosts.iter().map(|host| host.name.as_str()).collect();
    let problem = format!(
        "service {service} is overloaded on {}, where requests are dropped or delayed{}",
        names.join(", "),
        losses_text(hosts)
    );
    if hosts_with_room.is_empty() {
        return Text::new(
            format!("{problem}, and no other serving host reports room"),
            "add capacity, or reduce the load; if the load is normal, look for a slow dependency \
             such as a database, or a check whose `timeout` is too short",
        );
    }

    let problem = format!(
        "{problem}, while there is room on {}",
        hosts_with_room.join(", ")
    );
    if let Some(host) = hosts.iter().find(|host| host.has_heavy_client) {
        return Text::new(
            format!(
                "{problem}; {} gets far more than its share of the packets, probably from a single \
                 client",
                host.name
            ),
            "find that client with `onemac clients`, and limit its rate; if it is a \
             proxy or a forwarder, spread it over the hosts with `affinity: client-port`, and \
             remove any `follows` that names the service",
        );
    }

    let advice = match balance {
        None => "give the overloaded servers more capacity, or fewer clients",
        Some(Balance::Fixed) => "set `balance: load` for the service, or adjust the hosts' weights",
        Some(Balance::Load) => {
            "clients are moved in steps; if one client is too large for a host, set \
             `affinity: client-port`, and remove any `follows` that names the service"
        }
    };
    Text::new(problem, advice)
}

/// Returns a remark such as " (a loses 60 %)", or nothing if no loss is measured.
fn losses_text(hosts: &[OverloadedHost]) -> String {
    let losses: Vec<String> = hosts
        .iter()
        .filter_map(|host| Some(format!("{} loses {} %", host.name, host.loss_percent?)))
        .collect();

    if losses.is_empty() {
        return String::new();
    }
    format!(" ({})", losses.join(", "))
}
