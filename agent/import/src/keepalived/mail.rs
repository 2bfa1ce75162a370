//! Works out whether keepalived sends mail. Many files keep the addresses of its sample config, but
//! never turn alerts on.

use std::collections::HashMap;

use super::syntax::Statement;
use super::{Reader, is_off};

impl Reader<'_> {
    pub(super) fn report_mail(&mut self, file: &Statement) {
        let settings = file.all("global_defs").flat_map(|block| &block.block);
        let settings: HashMap<&str, &Statement> = settings.map(|it| (it.keyword(), it)).collect();
        let global = |keyword: &str| settings.get(keyword).copied();
        let Some(recipients) = global("notification_email").filter(|list| !list.block.is_empty())
        else {
            return;
        };
        let alerts = |block: &Statement, inherited: &str, default: bool| {
            let setting = block
                .get("smtp_alert")
                .or_else(|| global(inherited))
                .or_else(|| global("smtp_alert"));
            setting.map_or(default, |setting| !is_off(setting))
        };
        let is_checked = |server: &&Statement| {
            server
                .block
                .iter()
                .any(|it| it.keyword().ends_with("_CHECK") || it.keyword().ends_with("_GET"))
        };
        let mut routers = file.all("vrrp_instance").chain(file.all("vrrp_sync_group"));
        let mut checked = file
            .all("virtual_server")
            .flat_map(|it| it.all("real_server"))
            .filter(is_checked);
        // Only real servers have alerts by default.
        let has_alerts = routers.any(|block| alerts(block, "smtp_alert_vrrp", false))
            || file
                .all("virtual_server")
                .any(|block| alerts(block, "smtp_alert_checker", false))
            || global("no_checker_emails").is_none()
                && checked.any(|block| alerts(block, "smtp_alert_checker", true));
        if has_alerts && global("smtp_server").is_some() {
            let what = "`notification_email`, `smtp_alert`: onemac does not send email. Use \
                        `on_event` to run a command that sends alerts";
            self.report_unsupported(recipients, what);
        }
    }
}
