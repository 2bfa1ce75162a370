//! Conditions that concern the load of a service, and their messages.

use onemac_config::Balance;
use onemac_decisions::overload::SignalError;

use super::codes::{Code, service};
use super::text::Text;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadFault {
    /// The servers on `hosts` keep dropping or delaying requests.
    Overloaded {
        service: String,
        hosts: Vec<String>,
        hosts_with_room: Vec<String>,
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
    hosts: &[String],
    hosts_with_room: &[String],
    balance: Option<Balance>,
) -> Text {
    let problem = format!(
        "service {service} is overloaded on {}, where requests are dropped or delayed",
        hosts.join(", ")
    );
    if hosts_with_room.is_empty() {
        return Text::new(
            format!("{problem}, and no other serving host reports room"),
            "add capacity, or reduce the load",
        );
    }

    let advice = match balance {
        None => "give the overloaded servers more capacity, or fewer clients",
        Some(Balance::Fixed) => "set `balance: load` for the service, or adjust the hosts' weights",
        Some(Balance::Load) => {
            "clients are moved in steps; if one client is too large for a host, set \
             `affinity: client-port`"
        }
    };
    Text::new(
        format!(
            "{problem}, while there is room on {}",
            hosts_with_room.join(", ")
        ),
        advice,
    )
}
