//! Tests onemac with Debian's server packages.

mod applications;
mod databases;
mod examples;
mod nameservers;
