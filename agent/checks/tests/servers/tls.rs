use onemac_config::{CheckKind, TlsOptions};

use super::certificates::{Authority, File, self_signed_server, serve};
use super::support::{LONG, failure, target};

const NAME: &str = "www.site.example";
const UNTRUSTED: &str = "the certificate's issuer is not trusted; set `ca`, or make the server \
                         send its intermediate certificates";

fn check(name: Option<&str>, ca: Option<&File>, verify: bool) -> CheckKind {
    CheckKind::Tls {
        tls: TlsOptions {
            name: name.map(ToOwned::to_owned),
            ca: ca.map(|file| file.0.to_path_buf()),
            verify,
            client: None,
        },
    }
}

/// Runs the check against this server and returns the failure message, or an empty string on
/// success.
async fn failure_message(server: tokio_rustls::TlsAcceptor, check: &CheckKind) -> String {
    failure(check, &target(serve(server, |_| async {}).await, LONG)).await
}

#[tokio::test]
async fn accepts_trusted_certificate_for_name() {
    let authority = Authority::new();
    let check = check(Some(NAME), Some(&authority.file), true);
    assert_eq!(
        failure_message(authority.server(&["other.example", NAME]), &check).await,
        ""
    );
    assert_eq!(
        failure_message(authority.server(&["*.site.example"]), &check).await,
        ""
    );
}

#[tokio::test]
async fn verifies_ip_address_when_no_name_is_set() {
    let authority = Authority::new();
    let check = check(None, Some(&authority.file), true);
    assert_eq!(
        failure_message(authority.server(&["127.0.0.1"]), &check).await,
        ""
    );
    assert_eq!(
        failure_message(authority.server(&["127.0.0.2"]), &check).await,
        "the certificate is for 127.0.0.2, not 127.0.0.1; set `host` to a name in the certificate"
    );
}

#[tokio::test]
async fn reports_name_mismatch() {
    let authority = Authority::new();
    let check = check(Some(NAME), Some(&authority.file), true);
    assert_eq!(
        failure_message(authority.server(&["other.example"]), &check).await,
        "the certificate is for other.example, not www.site.example"
    );
}

#[tokio::test]
async fn reports_expired_certificate() {
    let authority = Authority::new();
    let said = failure_message(
        authority.expired_server(&[NAME]),
        &check(Some(NAME), Some(&authority.file), true),
    )
    .await;
    let days = said
        .strip_prefix("the certificate expired ")
        .and_then(|rest| rest.strip_suffix(" days ago"));
    assert!(
        days.is_some_and(|days| days.parse::<u32>().unwrap() > 8000),
        "{said}"
    );
}

#[tokio::test]
async fn rejects_untrusted_certificates() {
    let (ours, theirs) = (Authority::new(), Authority::named("theirs"));
    let check = check(Some(NAME), Some(&ours.file), true);
    assert_eq!(
        failure_message(theirs.server(&[NAME]), &check).await,
        UNTRUSTED
    );
    let (server, _) = self_signed_server(&[NAME], false);
    assert_eq!(
        failure_message(server, &check).await,
        "the certificate is self-signed; set `ca` to a copy of it, or set `verify: false`"
    );
    let pretends = Authority::new();
    assert_eq!(
        failure_message(pretends.server(&[NAME]), &check).await,
        "the certificate was not signed by the trusted CA of that name; check that `ca` is up to \
         date"
    );
}

#[tokio::test]
async fn system_roots_reject_unknown_issuer() {
    let said = failure_message(
        Authority::new().server(&[NAME]),
        &check(Some(NAME), None, true),
    )
    .await;
    // A minimal system has no certificates.
    let none = said.starts_with("this system has no CA certificates");
    assert!(none || said == UNTRUSTED, "{said}");
}

#[tokio::test]
async fn self_signed_certificate_is_trusted_as_the_ca_file() {
    let (server, file) = self_signed_server(&[NAME], false);
    assert_eq!(
        failure_message(server, &check(Some(NAME), Some(&file), true)).await,
        ""
    );
}

/// `openssl req -x509` creates certificates like this.
#[tokio::test]
async fn self_signed_certificate_with_the_ca_flag_is_trusted_as_the_ca_file() {
    let (server, file) = self_signed_server(&[NAME], true);
    assert_eq!(
        failure_message(server, &check(Some(NAME), Some(&file), true)).await,
        ""
    );
}

#[tokio::test]
async fn accepts_any_certificate_without_verification() {
    let authority = Authority::new();
    let check = check(Some(NAME), None, false);
    assert_eq!(
        failure_message(authority.expired_server(&["other.example"]), &check).await,
        ""
    );
    assert_eq!(
        failure_message(self_signed_server(&["x"], true).0, &check).await,
        ""
    );
}

#[tokio::test]
async fn reports_invalid_or_missing_ca_file() {
    let empty = File::new("no certificate\n");
    let authority = Authority::new();
    let said_so = failure_message(
        authority.server(&[NAME]),
        &check(Some(NAME), Some(&empty), true),
    )
    .await;
    assert!(
        said_so.starts_with("cannot read the certificates in /"),
        "{said_so}"
    );
    assert!(
        said_so.ends_with(": the file contains no PEM certificate"),
        "{said_so}"
    );
    std::fs::remove_file(&empty.0).unwrap();
    let said_so = failure_message(
        authority.server(&[NAME]),
        &check(Some(NAME), Some(&empty), true),
    )
    .await;
    assert!(
        said_so.ends_with(": No such file or directory"),
        "{said_so}"
    );
}
