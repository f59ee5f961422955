//! Renewal of a server's own certificates, and their expiry in `pintle status` and the metrics.
//!
//! Watches the clock. Replaces the serving, Raft member and admin certificates, and rewrites the
//! admin kubeconfig. The CA is never replaced: every node and kubeconfig pins it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use pintle_apiserver::ApiServer;
use pintle_pki::{ADMIN_USER, MemberCertificate, Pki, clock};
use pintle_proto::admin::{Check, Health};
use pintle_util::error::chain;
use tokio_util::sync::CancellationToken;

use crate::kubeconfig;

/// Short enough to retry soon, and to notice a suspend or a step of the clock.
const INTERVAL: Duration = Duration::from_hours(1);
const DAY_SECONDS: i64 = 24 * 60 * 60;
const CA: &str = "ca";
/// The CA needs an operator, who gets a year's notice.
const CA_WARNING_DAYS: i64 = 365;
/// With less than this left, a certificate's renewal has failed for a day.
const LEAF_WARNING_DAYS: i64 = 29;

/// This server's certificates.
pub(crate) struct Certificates {
    pub(crate) pki: Arc<Pki>,
    pub(crate) member: Arc<MemberCertificate>,
    /// Path of the admin kubeconfig.
    pub(crate) kubeconfig: PathBuf,
    /// HOST:PORT that it names.
    pub(crate) server: String,
}

impl Certificates {
    /// Writes the admin kubeconfig with the current certificate.
    pub(crate) fn write_kubeconfig(&self) -> std::io::Result<()> {
        let pki = &self.pki;
        let text = kubeconfig::render(&self.server, pki.ca_pem(), ADMIN_USER, &pki.admin());
        kubeconfig::write(&self.kubeconfig, &text)
    }

    /// Renews what is due until `shutdown`.
    pub(crate) async fn run(&self, api: &ApiServer, shutdown: &CancellationToken) {
        let mut is_kubeconfig_stale = false;
        loop {
            for (name, expiry) in self.expiries() {
                api.set_certificate_expiry(name, expiry);
            }
            let pause = shutdown.run_until_cancelled(tokio::time::sleep(INTERVAL));
            if pause.await.is_none() {
                return;
            }
            self.renew(clock::now(), &mut is_kubeconfig_stale);
        }
    }

    /// The kubeconfig is left alone between renewals, because kubectl edits it too.
    fn renew(&self, now: SystemTime, is_kubeconfig_stale: &mut bool) {
        let admin = self.pki.renew_admin(now);
        *is_kubeconfig_stale |= matches!(admin, Ok(true));
        for (certificate, renewed) in [
            ("serving", self.pki.renew_serving(now)),
            ("member", self.pki.renew_member(&self.member, now)),
            ("admin", admin),
        ] {
            match renewed {
                Ok(true) => tracing::info!(certificate, "certificate renewed"),
                Ok(false) => {}
                Err(error) => {
                    let error = chain(&error);
                    tracing::error!(certificate, error, "failed to renew the certificate");
                }
            }
        }
        if *is_kubeconfig_stale {
            match self.write_kubeconfig() {
                Ok(()) => *is_kubeconfig_stale = false,
                Err(error) => {
                    let path = self.kubeconfig.display();
                    tracing::error!(%path, %error, "failed to write the admin kubeconfig");
                }
            }
        }
    }

    /// `notAfter` of each certificate in use, in Unix seconds.
    fn expiries(&self) -> [(&'static str, i64); 4] {
        [
            ("serving", self.pki.serving_expiry()),
            ("admin", self.pki.admin_expiry()),
            ("member", self.member.expiry()),
            (CA, self.pki.ca_expiry()),
        ]
    }

    /// The line of `pintle status`.
    pub(crate) fn status(&self, now: SystemTime) -> Check {
        let now = clock::unix_seconds(now).cast_signed();
        let (mut health, mut dates, mut hints) = (Health::Ok, Vec::new(), Vec::new());
        for (name, expiry) in self.expiries() {
            let date = Timestamp::from_second(expiry).unwrap_or_default();
            dates.push(format!("{name} {}", date.strftime("%F")));
            let (days, advice) = match name {
                CA => (
                    CA_WARNING_DAYS,
                    "it is not renewed, so move to a new cluster",
                ),
                _ => (LEAF_WARNING_DAYS, "see the server's log for renewal errors"),
            };
            if expiry <= now {
                health = Health::Failed;
                hints.push(format!("the {name} certificate has expired: {advice}"));
            } else if expiry - now < days * DAY_SECONDS {
                health = health.max(Health::Degraded);
                hints.push(format!("the {name} certificate expires soon: {advice}"));
            }
        }
        Check {
            component: "control plane".to_owned(),
            name: "certificates".to_owned(),
            health: health.into(),
            detail: format!("expire: {}", dates.join(", ")),
            hint: hints.join("; "),
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use pintle_pki::ServingNames;

    use super::*;

    /// Days after 2030-01-01.
    fn day(days: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_hours(24 * (21_915 + days))
    }

    #[test]
    fn everything_but_the_ca_is_renewed_while_the_server_runs() {
        let directory = tempfile::tempdir().unwrap();
        let names = ServingNames::new("cluster.local", "own", &[], &[]);
        let pki = Pki::open(&directory.path().join("pki"), names, day(0)).unwrap();
        let certificates = Certificates {
            member: pki
                .member_tls(pintle_store::MEMBER_NAME, day(0))
                .unwrap()
                .certificate,
            pki: Arc::new(pki),
            kubeconfig: directory.path().join("kubeconfig"),
            server: "127.0.0.1:6443".to_owned(),
        };
        let path = &certificates.kubeconfig;
        let health = |days| certificates.status(day(days)).health();
        let mut is_stale = false;

        std::fs::write(path, "edited").unwrap();
        certificates.renew(day(100), &mut is_stale);
        assert_eq!(std::fs::read_to_string(path).unwrap(), "edited");
        assert_eq!(
            [health(100), health(350), health(370)],
            [Health::Ok, Health::Degraded, Health::Failed]
        );

        // The kubeconfig cannot be written at first.
        std::fs::remove_file(path).unwrap();
        std::fs::create_dir(path).unwrap();
        certificates.renew(day(350), &mut is_stale);
        std::fs::remove_dir(path).unwrap();
        certificates.renew(day(351), &mut is_stale);
        let admin = STANDARD.encode(certificates.pki.admin().certificate_pem);
        assert!(std::fs::read_to_string(path).unwrap().contains(&admin));
        let status = certificates.status(day(370));
        assert_eq!(status.health(), Health::Ok);
        assert_eq!(
            status.detail,
            "expire: serving 2031-12-17, admin 2031-12-17, member 2031-12-17, ca 2039-12-30"
        );

        certificates.renew(day(3400), &mut is_stale);
        let status = certificates.status(day(3400));
        assert_eq!(status.health(), Health::Degraded);
        assert!(status.hint.starts_with("the ca certificate expires soon"));
    }
}
