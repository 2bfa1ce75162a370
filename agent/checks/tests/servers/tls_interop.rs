//! TLS checks against `openssl s_server`: unusual and old servers, and client certificates.

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};

use onemac_checks::Target;
use onemac_config::{CheckKind, ClientCertificate, TlsOptions};
use tempfile::TempDir;

use super::support::{LONG, failure, target};

const NAME: &str = "www.site.example";
const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const SAN: &str = "-addext subjectAltName=DNS:www.site.example";

/// A directory with a CA in `ca.pem`, and the certificates that it issues.
struct Pki(TempDir);

struct Server {
    child: Child,
    /// Kept open so that the server can continue writing.
    _output: BufReader<ChildStdout>,
    target: Target,
}

impl Pki {
    fn new() -> Self {
        let pki = Pki(tempfile::tempdir().unwrap());
        pki.self_signed("ca");
        pki
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new("openssl");
        command
            .args(arguments.split_whitespace())
            .current_dir(&self.0);
        command
    }

    fn openssl(&self, arguments: &str) {
        let output = self.command(arguments).output().unwrap();
        assert!(
            output.status.success(),
            "openssl {arguments}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    fn self_signed(&self, file: &str) {
        self.openssl(&format!(
            "req -x509 -newkey {P256} -nodes -subj /CN={file} -keyout {file}.key -out {file}.pem"
        ));
    }

    /// Writes `FILE.pem` and `FILE.key`. Without extensions, the name is only in the CN field.
    fn issue(&self, file: &str, issuer: &str, key: &str, extensions: &str) {
        let subject = if file == "server" { NAME } else { file };
        self.openssl(&format!(
            "req -newkey {key} -nodes -subj /CN={subject} {extensions} -keyout {file}.key -out csr"
        ));
        self.openssl(&format!(
            "x509 -req -in csr -CA {issuer}.pem -CAkey {issuer}.key -copy_extensions copy -out \
             {file}.pem"
        ));
    }

    fn concatenate(&self, files: &[&str], to: &str) {
        let text: String = files
            .iter()
            .map(|file| std::fs::read_to_string(self.0.path().join(file)).unwrap())
            .collect();
        std::fs::write(self.0.path().join(to), text).unwrap();
    }

    fn serve(&self, options: &str) -> Server {
        let arguments =
            format!("s_server -www -accept 127.0.0.1:0 {options} -cert server.pem -key server.key");
        let mut child = self
            .command(&arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let port = (&mut output).lines().find_map(|line| {
            line.unwrap()
                .strip_prefix("ACCEPT 127.0.0.1:")?
                .parse()
                .ok()
        });
        let port = port.unwrap_or_else(|| panic!("openssl {arguments} did not start"));
        Server {
            child,
            _output: output,
            target: Target {
                base: self.0.path().to_owned(),
                ..target(port, LONG)
            },
        }
    }
}

impl Server {
    /// Runs a `tls` and an `https` check and returns their failure messages, with an empty string
    /// for success.
    async fn check(&self, tls: &TlsOptions) -> [String; 2] {
        let https = CheckKind::Http {
            tls: Some(tls.clone()),
            path: "/".to_owned(),
            host: None,
            status: Vec::new(),
            header: None,
            body: None,
            digest: None,
        };
        [
            failure(&CheckKind::Tls { tls: tls.clone() }, &self.target).await,
            failure(&https, &self.target).await,
        ]
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn verified() -> TlsOptions {
    TlsOptions {
        name: Some(NAME.to_owned()),
        ca: Some("ca.pem".into()),
        ..TlsOptions::default()
    }
}

fn unverified() -> TlsOptions {
    TlsOptions {
        verify: false,
        ..TlsOptions::default()
    }
}

fn with_client(cert: &str, key: Option<&str>) -> TlsOptions {
    TlsOptions {
        client: Some(ClientCertificate {
            cert: cert.into(),
            key: key.map(Into::into),
        }),
        ..verified()
    }
}

#[tokio::test]
#[ignore = "needs the openssl command"]
async fn unusual_servers_pass_with_and_without_verification() {
    let pki = Pki::new();
    for (key, extensions, options) in [
        ("ec -pkeyopt ec_paramgen_curve:P-521", SAN, ""),
        ("ed25519", SAN, ""),
        (P256, "", ""),
        (P256, SAN, "-groups P-521"),
        (P256, SAN, "-tls1_2 -cipher ECDHE-ECDSA-AES128-SHA256"),
        ("rsa:2048", SAN, "-tls1_2 -cipher AES128-SHA"),
    ] {
        pki.issue("server", "ca", key, extensions);
        let server = pki.serve(options);
        for tls in [verified(), unverified()] {
            assert_eq!(
                server.check(&tls).await,
                ["", ""],
                "{key} {extensions} {options} {tls:?}"
            );
        }
    }
}

#[tokio::test]
#[ignore = "needs the openssl command"]
async fn obsolete_server_error_suggests_verify_false() {
    let pki = Pki::new();
    pki.issue("server", "ca", "rsa:1024", SAN);
    let server = pki.serve("-tls1 -cipher DEFAULT@SECLEVEL=0");
    assert_eq!(server.check(&unverified()).await, ["", ""]);
    for said in server.check(&verified()).await {
        assert!(
            said.contains("obsolete TLS") && said.contains("`verify: false`"),
            "{said}"
        );
    }
}

#[tokio::test]
#[ignore = "needs the openssl command"]
async fn rare_certificate_errors_are_readable() {
    let pki = Pki::new();
    pki.issue("server", "ca", P256, "-addext extendedKeyUsage=clientAuth");
    let [said, _] = pki.serve("").check(&verified()).await;
    assert!(
        said.starts_with("the certificate is invalid: ") && said.contains("certificate purpose;"),
        "{said}"
    );
    pki.issue("server", "ca", P256, "");
    let [said, _] = pki
        .serve("")
        .check(&TlsOptions {
            name: Some("other.example".into()),
            ..verified()
        })
        .await;
    assert_eq!(
        said,
        "the certificate is for www.site.example, not other.example"
    );
}

#[tokio::test]
#[ignore = "needs the openssl command"]
async fn intermediate_certificate_can_be_the_ca_file() {
    let pki = Pki::new();
    pki.issue(
        "intermediate",
        "ca",
        P256,
        "-addext basicConstraints=CA:TRUE",
    );
    pki.issue("server", "intermediate", P256, SAN);
    let tls = TlsOptions {
        ca: Some("intermediate.pem".into()),
        ..verified()
    };
    assert_eq!(pki.serve("").check(&tls).await, ["", ""]);
}

#[tokio::test]
#[ignore = "needs the openssl command"]
async fn client_certificate_is_presented_and_a_rejection_is_reported() {
    let pki = Pki::new();
    pki.issue("server", "ca", P256, SAN);
    pki.issue("client", "ca", P256, "");
    pki.issue(
        "intermediate",
        "ca",
        P256,
        "-addext basicConstraints=CA:TRUE",
    );
    pki.issue("leaf", "intermediate", P256, "");
    pki.concatenate(&["leaf.key", "leaf.pem", "intermediate.pem"], "bundle.pem");
    pki.self_signed("foreign");
    for version in ["-tls1_2", "-tls1_3"] {
        let server = pki.serve(&format!(
            "{version} -Verify 2 -verify_return_error -CAfile ca.pem"
        ));
        assert_eq!(
            server
                .check(&with_client("client.pem", Some("client.key")))
                .await,
            ["", ""],
            "{version}"
        );
        assert_eq!(
            server.check(&with_client("bundle.pem", None)).await,
            ["", ""],
            "{version}"
        );
        for said in server
            .check(&with_client("foreign.pem", Some("foreign.key")))
            .await
        {
            assert!(
                said.starts_with("the server rejected the client certificate"),
                "{version}: {said}"
            );
        }
        let [_, said] = server.check(&verified()).await;
        assert!(
            said.contains("requires a client certificate") && said.contains("`client_cert`"),
            "{version}: {said}"
        );
    }
}

#[tokio::test]
#[ignore = "needs the openssl command"]
async fn unusable_client_key_is_explained() {
    let pki = Pki::new();
    pki.issue("server", "ca", P256, SAN);
    pki.issue("client", "ca", P256, "");
    pki.openssl("pkey -in client.key -aes128 -passout pass:secret -out encrypted.key");
    let server = pki.serve("");
    for (key, expected) in [
        (None, "contains no PEM private key; set `client_key`"),
        (Some("encrypted.key"), "it is encrypted"),
        (Some("server.key"), "does not match the first certificate"),
        (Some("missing.key"), "missing.key: No such file"),
    ] {
        let [said, _] = server.check(&with_client("client.pem", key)).await;
        assert!(said.contains(expected), "{key:?}: {said}");
    }
}
