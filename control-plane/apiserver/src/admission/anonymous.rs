//! Warns about a binding for anonymous requests while `anonymousAuth` is off.

use pintle_api::admission::{Plugin, Review};
use pintle_api::auth::authenticate::{GROUP_UNAUTHENTICATED, USER_ANONYMOUS};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::cluster_config::{ANONYMOUS_AUTH, GROUP, NAME, PLURAL, Spec};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

/// Its paths are served without credentials in any case.
const PUBLIC_ROLE: &str = "system:public-info-viewer";

pub(crate) struct AnonymousBinding(pub(crate) Lister);

#[async_trait]
impl Plugin for AnonymousBinding {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(
            review.attributes.target(),
            (
                "rbac.authorization.k8s.io",
                "rolebindings" | "clusterrolebindings",
                None
            )
        )
    }

    async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        let Some(binding) = object.filter(|it| text(at(it, "/roleRef/name")) != PUBLIC_ROLE) else {
            return Ok(());
        };
        let position = items(at(binding, "/subjects")).iter().position(|it| {
            let subject = (text(&it["kind"]), text(&it["name"]));
            matches!(
                subject,
                ("Group", GROUP_UNAUTHENTICATED) | ("User", USER_ANONYMOUS)
            )
        });
        let Some(index) = position else {
            return Ok(());
        };
        let config = self.0.get(GROUP, PLURAL, None, NAME)?;
        if config.and_then(|it| Spec::of(&it).anonymous_auth) != Some(true) {
            review.warnings.push(format!(
                "subjects[{index}]: requests without credentials are refused with 401; set {ANONYMOUS_AUTH}: true \
                 with `kubectl edit clusterconfig {NAME}` for this binding to apply to them"
            ));
        }
        Ok(())
    }
}
