//! Tests the daily routine of director mode with nftables: draining and resuming real servers, and
//! what becomes of UDP clients. The IPVS equivalents are in `ipvs::deploys`.

mod drains;
mod gateway_udp;
mod local_server;
mod nat;
mod rolling;
pub mod site;
