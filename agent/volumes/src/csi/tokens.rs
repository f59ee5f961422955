//! Service-account tokens for a CSIDriver's `tokenRequests`. They are kept in memory only.

use std::collections::BTreeMap;

use k8s_openapi::api::authentication::v1::TokenRequestStatus;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use super::Csi;
use super::spec::Spec;
use crate::plugin::PluginError;
use crate::token;

/// The key of the tokens in `volume_context` or `secrets`.
pub(super) const KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";
const DEFAULT_SECONDS: i64 = 3600;

/// Tokens by pod UID, audience and lifetime, so that a republished volume gets the same one until it is due.
#[derive(Default)]
pub(super) struct Cache(Mutex<BTreeMap<(String, String, i64), TokenRequestStatus>>);

impl Cache {
    pub(super) fn forget(&self, pod_uid: &str) {
        self.0.lock().retain(|key, _| key.0 != pod_uid);
    }
}

impl Csi {
    /// The tokens that the driver asks for, by audience.
    pub(super) async fn tokens(
        &self,
        spec: &Spec<'_>,
        pod: &Pod,
    ) -> Result<BTreeMap<String, TokenRequestStatus>, PluginError> {
        let mut tokens = BTreeMap::new();
        for request in spec.token_requests() {
            let seconds = request.expiration_seconds.unwrap_or(DEFAULT_SECONDS);
            let token = self.token(pod, &request.audience, seconds).await?;
            tokens.insert(request.audience.clone(), token);
        }
        Ok(tokens)
    }

    async fn token(
        &self,
        pod: &Pod,
        audience: &str,
        seconds: i64,
    ) -> Result<TokenRequestStatus, PluginError> {
        let request = token::for_pod(pod, Some(audience), seconds);
        let key = (request.pod_uid.clone(), audience.to_owned(), seconds);
        let now = self.clock.now();
        let cached = {
            let mut cache = self.tokens.0.lock();
            // Also those of pods whose volumes were never published.
            cache.retain(|_, it| {
                it.expiration_timestamp
                    .as_ref()
                    .is_some_and(|at| at.0 > now)
            });
            cache.get(&key).cloned()
        };
        if let Some(status) = &cached
            && let Some(times) = status.token.as_deref().and_then(token::times)
            && times.is_fresh(now)
        {
            return Ok(status.clone());
        }
        match self.control_plane.create_token(request).await {
            Ok(response) => {
                let status = response.status.unwrap_or_default();
                self.tokens.0.lock().insert(key, status.clone());
                Ok(status)
            }
            Err(error) => cached.ok_or_else(|| {
                PluginError::Failed(format!("failed to fetch a service account token: {error}"))
            }),
        }
    }
}
