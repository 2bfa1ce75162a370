//! The state of a host and the mode of a service, with the names that they have in JSON and in the
//! metrics.

use std::fmt;

use onemac_config::Mode;
use onemac_core::report::HostState;
use serde::{Deserialize, Serialize};

/// The state of a host, as the local host sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Joining,
    Serving,
    Draining,
    Leaving,
    Left,
    /// The host has been silent for longer than its lease.
    #[serde(rename = "gone")]
    Down,
    /// The host has never been seen, or its state is one that only a later release knows.
    #[default]
    #[serde(other)]
    Unknown,
}

impl State {
    /// The states that the local host can be in.
    pub const LOCAL: [State; 5] = [
        Self::Joining,
        Self::Serving,
        Self::Draining,
        Self::Leaving,
        Self::Left,
    ];
}

impl From<HostState> for State {
    fn from(state: HostState) -> Self {
        match state {
            HostState::Joining => Self::Joining,
            HostState::Serving => Self::Serving,
            HostState::Draining => Self::Draining,
            HostState::Leaving => Self::Leaving,
            HostState::Left => Self::Left,
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Joining => "joining",
            Self::Serving => "serving",
            Self::Draining => "draining",
            Self::Leaving => "leaving",
            Self::Left => "left",
            Self::Down => "down",
            Self::Unknown => "unknown",
        })
    }
}

/// The `mode` of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceMode {
    Single,
    Off,
    /// Also stands for a mode that only a later release knows.
    #[default]
    #[serde(other)]
    Shared,
}

impl From<Mode> for ServiceMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Shared => Self::Shared,
            Mode::Single => Self::Single,
            Mode::Off => Self::Off,
        }
    }
}

#[cfg(test)]
mod tests {
    use onemac_config::Keyword;
    use serde_json::json;

    use super::*;

    #[test]
    fn released_names_are_kept() {
        let local = ["joining", "serving", "draining", "leaving", "left"];
        assert_eq!(json!(State::LOCAL), json!(local));
        assert_eq!(
            State::LOCAL.map(|state| state.to_string()),
            local,
            "these are metric labels"
        );
        assert_eq!(
            json!([State::Down, State::Unknown]),
            json!(["gone", "unknown"])
        );
        for mode in Mode::ALL {
            assert_eq!(json!(ServiceMode::from(*mode)), mode.as_str());
        }
    }

    #[test]
    fn names_of_a_later_release_can_be_read() {
        let read: (State, ServiceMode) = serde_json::from_value(json!(["new", "new"])).unwrap();
        assert_eq!(read, (State::Unknown, ServiceMode::Shared));
    }
}
