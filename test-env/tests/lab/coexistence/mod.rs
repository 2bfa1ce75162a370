//! Tests onemac alongside other software on the same host: policy routing, NAT, VPNs, containers
//! and firewall reloads.

mod addresses;
mod bridge;
mod bridge_notify;
mod bridge_relay;
mod broadcasts;
mod busy_firewall;
mod containers;
mod firewalls;
mod flush;
mod foreign;
mod forwarded;
mod guest_firewall;
mod health_checks;
mod mixed_host;
mod notrack;
mod own_address;
mod public_address;
mod routing;
mod saved;
mod shaping;
mod software;
mod support;
mod vip_source;
