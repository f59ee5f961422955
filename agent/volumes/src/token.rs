//! Requests for ServiceAccount tokens, and when a token is due for renewal. Pure.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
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
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        service_account: account,
        pod_name: pod.metadata.name.clone().unwrap_or_default(),
        pod_uid: pod.metadata.uid.clone().unwrap_or_default(),
        audiences: audience
            .filter(|audience| !audience.is_empty())
            .map(str::to_owned)
            .into_iter()
            .collect(),
        expiration_seconds,
    }
}

/// When a token is due for renewal.
pub(super) fn refresh_at(token: &str) -> Option<Timestamp> {
    times(token).map(Times::refresh_at)
}

/// Claims of a token.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
pub(super) struct Times {
    iat: i64,
    exp: i64,
}

impl Times {
    pub(super) fn expires(self) -> Timestamp {
        Timestamp::from_second(self.exp).unwrap_or(Timestamp::MAX)
    }

    pub(super) fn refresh_at(self) -> Timestamp {
        let issued = Timestamp::from_second(self.iat).unwrap_or(Timestamp::UNIX_EPOCH);
        let life = Duration::from_secs(u64::try_from(self.exp - self.iat).unwrap_or_default());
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
    fn times_of_a_token() {
        let claims = URL_SAFE_NO_PAD.encode(r#"{"iat":1000,"exp":4600,"sub":"x"}"#);
        let times = times(&format!("h.{claims}.s"));
        assert_eq!(
            times.map(|times| times.refresh_at().as_second()),
            Some(1000 + 2880)
        );
        assert_eq!(super::times("garbage"), None);
    }
}
