//! Gossip between hosts: docs/internals/wire-format.md.
//!
//! `onemac-decisions` makes and reads the messages. [`beacon`] carries them as frames on the service wire; [`socket`] owns the UDP
//! socket on the host's gossip address, where [`auth`] authenticates every datagram and refuses replays. chitchat is
//! [`anti_entropy`] for bodies. A [`peer_message`] is for one other agent: an operator's command, a list of connections.

pub mod anti_entropy;
pub mod auth;
pub mod beacon;
pub mod peer_message;
pub mod probe;
#[cfg(test)]
mod released;
pub mod sealed;
pub mod socket;

use onemac_decisions::frames::{Mac, is_authentic, mac};
