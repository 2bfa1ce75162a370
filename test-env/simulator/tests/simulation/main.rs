//! Scenario tests and randomised runs for the simulator.

mod blindness;
mod heirs;
mod hosts;
mod moves;
mod mutations;
mod pairs;
mod phases;
mod principle;
mod promises;
mod scenarios;
mod versions;
