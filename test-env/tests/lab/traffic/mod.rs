//! Tests which host accepts each kind of packet, and that connections survive planned moves.

mod connections;
pub mod dns_notify;
mod early_takeover;
mod guest_flows;
mod guests;
mod local_clients;
mod packets;
mod preference;
mod services;
mod shares;
mod small_datagrams;
mod track;
mod track_for_firewall;
mod xdp;
