//! DNS clients that query the VIP from hundreds of addresses, and record which host sent each reply
//! and when it arrived.

mod log;
mod lookup;
mod message;
mod perf;
mod prober;
mod tcp;
mod udp;
mod watch;

pub use log::{ClientLog, Log, QueryLog, Reply, Shares};
pub use lookup::{Lookup, Outcome};
pub use perf::{Counts, Dnsperf};
pub use prober::{Prober, server_for};
pub use watch::Watch;
