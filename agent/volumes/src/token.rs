//! Requests for ServiceAccount tokens, and when a token is due for renewal. Pure.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::access::prelude::*;
use pintle_proto::node::CreateToken;
use pintle_view::clock;
use serde::Deserialize;

const RENEW_LATEST: Duration = Duration::from_hours(24);

/// The request for a token bound to a pod. An empty audience is the API's own.
pub(super) fn for_pod(pod: &Pod, audience: Option<&str>, expiration_seconds: i64) -> CreateToken {
    let account = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.service_account_name.clone())
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| "default".to_owned());
    CreateToken {
        namespace: pod.namespace().to_owned(),
        service_account: account,
        pod_name: pod.name().to_owned(),
        pod_uid: pod.uid().to_owned(),
        audiences: audience
            .filter(|audience| !audience.is_empty())
            .map(str::to_owned)
            .into_iter()
            .collect(),
        expiration_seconds,
    }
}

/// How far the server's clock may be ahead of the node's.
const SKEW_SECONDS: i64 = 300;

/// Claims of a token.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
pub(super) struct Times {
    iat: i64,
    exp: i64,
    #[serde(default, rename = "kubernetes.io")]
    kubernetes: KubernetesClaims,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
struct KubernetesClaims {
    /// The end of the requested TTL, if the server extended it.
    warnafter: Option<i64>,
}

impl Times {
    pub(super) fn expires(self) -> Timestamp {
        Timestamp::from_second(self.exp).unwrap_or(Timestamp::MAX)
    }

    /// Not due, and not issued by a clock that was ahead.
    pub(super) fn is_fresh(self, now: Timestamp) -> bool {
        self.iat <= now.as_second() + SKEW_SECONDS && now < self.refresh_at()
    }

    pub(super) fn refresh_at(self) -> Timestamp {
        let issued = Timestamp::from_second(self.iat).unwrap_or(Timestamp::UNIX_EPOCH);
        let end = self.kubernetes.warnafter.unwrap_or(self.exp);
        let life = Duration::from_secs(u64::try_from(end - self.iat).unwrap_or_default());
        clock::add(issued, life.mul_f64(0.8).min(RENEW_LATEST))
    }
}

pub(super) fn times(token: &str) -> Option<Times> {
    let claims = token.trim().split('.').nth(1)?;
    let claims = URL_SAFE_NO_PAD.decode(claims).ok()?;
    serde_json::from_slice(&claims).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_from_the_future_is_due() {
        let times = Times {
            iat: 10_000,
            exp: 13_600,
            kubernetes: KubernetesClaims::default(),
        };
        let is_fresh = |now| times.is_fresh(Timestamp::from_second(now).unwrap());
        assert_eq!(
            [0, 9_990, 12_000, 13_000].map(is_fresh),
            [false, true, true, false]
        );
    }

    #[test]
    fn times_of_a_token() {
        let claims = URL_SAFE_NO_PAD.encode(r#"{"iat":1000,"exp":4600,"sub":"x"}"#);
        let times = times(&format!("h.{claims}.s"));
        assert_eq!(
            times.map(|times| times.refresh_at().as_second()),
            Some(1000 + 2880)
        );
        assert_eq!(super::times("garbage"), None);
    }

    #[test]
    fn an_extended_token_is_renewed_by_its_requested_ttl() {
        let claims = r#"{"iat":0,"exp":31536000,"kubernetes.io":{"warnafter":3607}}"#;
        let times = times(&format!("h.{}.s", URL_SAFE_NO_PAD.encode(claims))).unwrap();
        assert_eq!(times.refresh_at().as_second(), 2885);
        assert_eq!(times.expires().as_second(), 31_536_000);
    }
}
