use onemac_config::{CheckKind, TlsOptions};

use super::certificates::{Authority, File, self_signed_server, serve};
use super::support::{LONG, failure, target};

const NAME: &str = "www.site.example";
const UNTRUSTED: &str = "the certificate's issuer is not trusted; set `ca`, or make the server send its intermediate certificates";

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

/// The check's failure text for this server; "" for a success.
async fn said(server: tokio_rustls::TlsAcceptor, check: &CheckKind) -> String {
    failure(check, &target(serve(server, |_| async {}).await, LONG)).await
}

#[tokio::test]
async fn a_certificate_of_the_authority_for_the_name_is_accepted() {
    let authority = Authority::new();
    let check = check(Some(NAME), Some(&authority.file), true);
    assert_eq!(said(authority.server(&["other.example", NAME]), &check).await, "");
    assert_eq!(said(authority.server(&["*.site.example"]), &check).await, "");
}

#[tokio::test]
async fn without_a_name_the_certificate_must_bear_the_address() {
    let authority = Authority::new();
    let check = check(None, Some(&authority.file), true);
    assert_eq!(said(authority.server(&["127.0.0.1"]), &check).await, "");
    assert_eq!(
        said(authority.server(&["127.0.0.2"]), &check).await,
        "the certificate is for 127.0.0.2, not 127.0.0.1; set `host` to a name in the certificate"
    );
}

#[tokio::test]
async fn a_certificate_for_another_name_is_told() {
    let authority = Authority::new();
    let check = check(Some(NAME), Some(&authority.file), true);
    assert_eq!(
        said(authority.server(&["other.example"]), &check).await,
        "the certificate is for other.example, not www.site.example"
    );
}

#[tokio::test]
async fn an_expired_certificate_is_told() {
    let authority = Authority::new();
    let said = said(authority.expired_server(&[NAME]), &check(Some(NAME), Some(&authority.file), true)).await;
    let days = said.strip_prefix("the certificate expired ").and_then(|rest| rest.strip_suffix(" days ago"));
    assert!(days.is_some_and(|days| days.parse::<u32>().unwrap() > 8000), "{said}");
}

#[tokio::test]
async fn a_certificate_of_a_stranger_is_not_trusted() {
    let (ours, theirs) = (Authority::new(), Authority::named("theirs"));
    let check = check(Some(NAME), Some(&ours.file), true);
    assert_eq!(said(theirs.server(&[NAME]), &check).await, UNTRUSTED);
    let (server, _) = self_signed_server(&[NAME], false);
    assert_eq!(
        said(server, &check).await,
        "the certificate is self-signed; set `ca` to a copy of it, or set `verify: false`"
    );
    let pretends = Authority::new();
    assert_eq!(
        said(pretends.server(&[NAME]), &check).await,
        "the certificate was not signed by the trusted CA of that name; check that `ca` is up to date"
    );
}

#[tokio::test]
async fn by_the_system_s_certificates_no_stranger_is_trusted() {
    let said = said(Authority::new().server(&[NAME]), &check(Some(NAME), None, true)).await;
    // A minimal system has no certificates.
    let none = said.starts_with("this system has no CA certificates");
    assert!(none || said == UNTRUSTED, "{said}");
}

#[tokio::test]
async fn a_self_signed_certificate_is_trusted_where_it_is_the_ca_file() {
    let (server, file) = self_signed_server(&[NAME], false);
    assert_eq!(said(server, &check(Some(NAME), Some(&file), true)).await, "");
}

/// `openssl req -x509` makes such certificates.
#[tokio::test]
async fn self_signed_certificate_with_the_ca_flag_is_trusted_as_the_ca_file() {
    let (server, file) = self_signed_server(&[NAME], true);
    assert_eq!(said(server, &check(Some(NAME), Some(&file), true)).await, "");
}

#[tokio::test]
async fn without_verifying_any_certificate_will_do() {
    let authority = Authority::new();
    let check = check(Some(NAME), None, false);
    assert_eq!(said(authority.expired_server(&["other.example"]), &check).await, "");
    assert_eq!(said(self_signed_server(&["x"], true).0, &check).await, "");
}

#[tokio::test]
async fn a_ca_file_that_is_none_is_told() {
    let empty = File::new("no certificate\n");
    let authority = Authority::new();
    let said_so = said(authority.server(&[NAME]), &check(Some(NAME), Some(&empty), true)).await;
    assert!(said_so.starts_with("cannot read the certificates in /"), "{said_so}");
    assert!(said_so.ends_with(": the file contains no PEM certificate"), "{said_so}");
    std::fs::remove_file(&empty.0).unwrap();
    let said_so = said(authority.server(&[NAME]), &check(Some(NAME), Some(&empty), true)).await;
    assert!(said_so.ends_with(": No such file or directory"), "{said_so}");
}
