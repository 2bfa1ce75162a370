//! Edits a file in which `default` follows the only service, as `onemac init` writes it. Each error
//! and each note must name an edit that works.

use crate::common::{TWO_HOSTS, accept};

const DEFAULT: &str = "- { name: default, follows: web }\n";

/// Returns the file with `more` appended, which may be keys of `web` or other services.
fn edited(more: &str) -> String {
    format!("{TWO_HOSTS}services:\n{DEFAULT}- name: web\n  ports: [80]\n{more}\n")
}

#[test]
fn errors_name_an_edit_that_works() {
    let unlink = ("follows: web", "");
    for (more, hint, (old, new)) in [
        ("  affinity: client-port", "remove `follows: web`", unlink),
        ("affinity: client-port", "remove `follows: web`", unlink),
        ("  mode: off", "remove `follows: web`", unlink),
        ("  follows: default", "remove `follows` from one", unlink),
        (
            "- { name: ftp, ports: [21], follows: default }",
            "use `follows: web`",
            ("follows: default", "follows: web"),
        ),
        (
            "- { name: default, mode: single }",
            "keep only one",
            (DEFAULT, ""),
        ),
    ] {
        let text = edited(more);
        let problems = onemac_config::parse("test.yaml", &text).unwrap_err();
        assert!(problems.to_string().contains(hint), "{problems}");

        accept(&text.replace(old, new));
    }
}

#[test]
fn notes_name_an_edit_that_works() {
    for (more, advice, (old, new)) in [
        (
            "- { name: rtsp, ports: [554] }",
            "add `follows: web` to rtsp",
            ("[554]", "[554], follows: web"),
        ),
        (
            "- { name: vpn, ports: [1194], protocols: [udp], mode: single }",
            "change the service `default` to `- { name: default, follows: vpn }`",
            ("follows: web", "follows: vpn"),
        ),
        (
            "- { name: rtsp, ports: [554] }\n- { name: data, ports: [555], follows: rtsp }",
            "change the service `default` to `- { name: default, follows: rtsp }`",
            ("follows: web", "follows: rtsp"),
        ),
        (
            "- { name: ftp, ports: [21], mode: single }",
            "change the service `default` to `- { name: default, follows: ftp }`",
            ("follows: web", "follows: ftp"),
        ),
    ] {
        let text = edited(more);
        assert_eq!(accept(&text).companions()[0].advice, advice);
        assert_eq!(accept(&text.replace(old, new)).companions(), []);
    }
}
