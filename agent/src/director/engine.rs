//! Describes which kernel engine forwards each service.

use std::collections::BTreeMap;

use onemac_config::{Backends, Definition, Engine};

/// Returns the engine and method of each service that has real servers, such as "ipvs (direct, for `scheduler: wlc`)".
pub fn told(definition: &Definition) -> BTreeMap<String, String> {
    let services = definition.services.iter();
    services.filter_map(|service| Some((service.name.clone(), of(service.backends.as_ref()?)))).collect()
}

/// Describes the engine and method and, if the engine was selected automatically, the setting that determined it.
pub fn of(backends: &Backends) -> String {
    let why = match (backends.engine, backends.only_by_ipvs()) {
        (Engine::Auto, Some(setting)) => format!(", required by `{setting}`"),
        _ => String::new(),
    };
    format!("{} ({}{why})", backends.forwarded_by(), backends.method)
}
