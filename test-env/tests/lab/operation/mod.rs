//! Tests what an operator does with a running cluster, and what the operator sees.

mod admin;
mod apply;
mod commands;
mod control_socket;
mod doctor;
mod monitoring;
mod on_call;
mod package_upgrade;
mod progress;
mod random_reloads;
mod refusals;
mod reload;
mod screenshots;
mod secret;
mod unheard_peer;
mod unit_restart;
