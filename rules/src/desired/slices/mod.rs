//! Finds a packet's service and slice, and acts on the state of that slice.

pub(super) mod addresses;
pub(super) mod early;
pub(super) mod lookup;
pub(super) mod lookup_rules;
pub(super) mod maps;
pub(super) mod port_services;
pub(super) mod ports;
pub(super) mod remote_connections;
pub(super) mod service;
pub(super) mod states;
