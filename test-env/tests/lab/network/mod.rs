//! Tests how the cluster appears to switches, routers and neighbours.

pub mod anycast;
mod default_gateway;
mod dropped_probes;
mod false_alarms;
mod interfaces;
mod link_modes;
mod lost_routes;
mod neighbours;
mod recreated_interfaces;
mod router;
mod second_interface;
mod segments;
mod small_mtu;
mod stopped_clock;
mod switch;
