//! Works out whether keepalived sends mail. Many files keep the addresses of its sample config, but
//! never turn alerts on.

use std::collections::HashMap;

use super::syntax::Statement;
use super::{Reader, is_off};

/// The statements of all `global_defs` blocks, by keyword.
type Globals<'a> = HashMap<&'a str, &'a Statement>;

impl Reader<'_> {
    pub(super) fn report_mail(&mut self, file: &Statement) {
        let settings = file.all("global_defs").flat_map(|block| &block.block);
        let globals: Globals<'_> = settings
            .map(|setting| (setting.keyword(), setting))
            .collect();

        if let Some(recipients) = globals.get("notification_email")
            && !recipients.block.is_empty()
            && globals.contains_key("smtp_server")
            && has_alerts(file, &globals)
        {
            let what = "`notification_email`, `smtp_alert`: onemac does not send email. Use \
                        `on_event` to run a command that sends alerts";
            self.report_unsupported(recipients, what);
        }
    }
}

/// Whether any instance, sync group, virtual server or checked real server has alerts on.
fn has_alerts(file: &Statement, globals: &Globals<'_>) -> bool {
    let mut routers = file.all("vrrp_instance").chain(file.all("vrrp_sync_group"));
    if routers.any(|block| alert_setting(block, globals, "smtp_alert_vrrp") == Some(true)) {
        return true;
    }

    let mut services = file.all("virtual_server");
    if services.any(|block| alert_setting(block, globals, "smtp_alert_checker") == Some(true)) {
        return true;
    }

    // Only real servers have alerts by default.
    let mut checked = file
        .all("virtual_server")
        .flat_map(|service| service.all("real_server"))
        .filter(|server| has_check(server));
    !globals.contains_key("no_checker_emails")
        && checked.any(|block| alert_setting(block, globals, "smtp_alert_checker").unwrap_or(true))
}

/// Returns a block's `smtp_alert`, or else the global setting that it inherits.
fn alert_setting(block: &Statement, globals: &Globals<'_>, inherited: &str) -> Option<bool> {
    let global = globals.get(inherited).or(globals.get("smtp_alert"));
    let setting = block.get("smtp_alert").or(global.copied())?;
    Some(!is_off(setting))
}

fn has_check(server: &Statement) -> bool {
    let mut keywords = server.block.iter().map(Statement::keyword);
    keywords.any(|keyword| keyword.ends_with("_CHECK") || keyword.ends_with("_GET"))
}
