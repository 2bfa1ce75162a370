//! Names the part of the kernel that forwards each service.

use std::collections::BTreeMap;

use onemac_config::{Backends, Definition, Engine};

/// Engine and method of each service with real servers, such as "ipvs (direct, for `scheduler: wlc`)".
pub fn told(definition: &Definition) -> BTreeMap<String, String> {
    let services = definition.services.iter();
    services.filter_map(|service| Some((service.name.clone(), of(service.backends.as_ref()?)))).collect()
}

/// The engine, the method, and the setting that has decided about the engine where the definition leaves the choice.
pub fn of(backends: &Backends) -> String {
    let why = match (backends.engine, backends.only_by_ipvs()) {
        (Engine::Auto, Some(setting)) => format!(", required by `{setting}`"),
        _ => String::new(),
    };
    format!("{} ({}{why})", backends.forwarded_by(), backends.method)
}
