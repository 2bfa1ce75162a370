//! Relay mode: says where the result of the agent's relay test is shown.

use onemac_config::ClusterConfig;

use super::Report;
use crate::control::messages::Status;
use crate::kernel::link::ServiceInterface;

pub fn check(report: &mut Report, _: &ClusterConfig, _: &ServiceInterface, status: &Status) {
    if status.receivers.is_some() {
        report.good("the agent tests whether packets can be relayed", "it warns if the network drops them");
    }
}
