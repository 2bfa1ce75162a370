//! Describes which kernel engine forwards each service.

use std::collections::BTreeMap;

use onemac_config::{Backends, ClusterConfig, Engine};

/// Returns the engine and method of each service that has real servers, such as "ipvs (direct, for
/// `scheduler: wlc`)".
pub fn describe_all(config: &ClusterConfig) -> BTreeMap<String, String> {
    let services = config.services.iter();
    services
        .filter_map(|service| Some((service.name.clone(), describe(service.backends.as_ref()?))))
        .collect()
}

/// Describes the engine and method and, if the engine was selected automatically, the setting that
/// determined it.
pub fn describe(backends: &Backends) -> String {
    let why = match (backends.engine, backends.ipvs_only_setting()) {
        (Engine::Auto, Some(setting)) => format!(", required by `{setting}`"),
        _ => String::new(),
    };
    format!("{} ({}{why})", backends.effective_engine(), backends.method)
}
