//! Scenario tests and randomised runs for the simulator.

mod boots;
mod config_splits;
mod delivery_failure;
mod disturbances;
mod fault_isolation;
mod hosts;
mod invariants;
mod local_state;
mod maintenance;
mod moves;
mod mutations;
mod new_roles;
mod overload;
mod pairs;
mod phases;
mod ports;
mod probe_budget;
mod relay;
mod returns;
mod roles;
mod scenarios;
mod shares;
mod stops;
mod successors;
mod uplink;
mod versions;
