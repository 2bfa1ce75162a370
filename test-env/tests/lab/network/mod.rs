//! Tests how the cluster appears to switches, routers and neighbours.

pub mod anycast;
mod false_alarms;
mod interfaces;
mod link_modes;
mod neighbours;
mod router;
mod second_interface;
mod segments;
mod switch;
