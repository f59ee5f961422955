//! `CertificateApproval`, `CertificateSigning` and `CertificateSubjectRestriction`: approving and signing need
//! a permission on the signer, and no client certificate may be requested for `system:masters`.

use pintle_api::access::Access;
use pintle_api::admission::{Plugin, Review};
use pintle_api::auth::GROUP_MASTERS;
use pintle_api::auth::authorize::Authorizers;
use pintle_api::auth::pkcs10::CertificateRequest;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

const GROUP: &str = "certificates.k8s.io";

pub(crate) struct Certificates(pub(crate) Authorizers);

#[async_trait]
impl Plugin for Certificates {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(
            review.attributes.target(),
            (GROUP, "certificatesigningrequests", _)
        )
    }

    async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        let Some(object) = object else {
            return Ok(());
        };
        let attributes = review.attributes;
        let signer = object.str_at(&["spec", "signerName"]).unwrap_or_default();
        let forbidden = |why: String| {
            Status::forbidden(
                &attributes.resource.group_resource(),
                object.name().unwrap_or_default(),
                why,
            )
        };
        let verb = match (review.old, attributes.subresource.as_deref()) {
            (None, _)
                if signer == "kubernetes.io/kube-apiserver-client" && is_for_masters(object) =>
            {
                return Err(forbidden(format!(
                    "use of {signer} signer with {GROUP_MASTERS} group is not allowed"
                )));
            }
            (Some(_), Some("approval")) => "approve",
            (Some(old), Some("status")) if old.0.get("status") != object.0.get("status") => "sign",
            _ => return Ok(()),
        };
        let wildcard = format!("{}/*", signer.split('/').next().unwrap_or_default());
        for name in [signer, &wildcard] {
            let access = Access {
                name: Some(name),
                ..Access::resource(&attributes.user, verb, GROUP, "signers")
            };
            if self.0.allows(&access).await {
                return Ok(());
            }
        }
        Err(forbidden(format!(
            "user not permitted to {verb} requests with signerName {signer:?}"
        )))
    }
}

fn is_for_masters(object: &Object) -> bool {
    CertificateRequest::of(object).is_ok_and(|request| {
        request
            .organizations
            .iter()
            .any(|group| group == GROUP_MASTERS)
    })
}
