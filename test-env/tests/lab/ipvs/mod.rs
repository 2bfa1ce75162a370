//! Tests director mode with the `ipvs` engine. These labs need a kernel with IPVS, and fail on any
//! other, so `test-env/test` runs them on User Mode Linux.

mod changes;
mod clients;
mod deploys;
mod examples;
pub mod ftp;
pub mod import;
mod kills;
mod methods;
mod rollback;
mod schedulers;
mod servers;
mod site;
mod table;
mod udp;
