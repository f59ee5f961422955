//! `DefaultIngressClass`: a new Ingress without a class gets the newest default IngressClass.

use std::cmp::Reverse;

use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

/// The deprecated alternative to `spec.ingressClassName`.
pub(crate) const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
const CLASS: &[&str] = &["spec", "ingressClassName"];

pub(crate) struct DefaultIngressClass(pub(crate) Lister);

#[async_trait]
impl Plugin for DefaultIngressClass {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates("networking.k8s.io", "ingresses")
    }

    async fn mutate(&self, _: &mut Review<'_>, ingress: &mut Object) -> Result<(), Status> {
        if ingress.get_path(CLASS).is_some() || ingress.annotation(CLASS_ANNOTATION).is_some() {
            return Ok(());
        }
        self.0.catch_up().await?;
        let entries = self.0.list("networking.k8s.io", "ingressclasses", None);
        let classes: Vec<Object> = entries
            .iter()
            .map(|entry| entry.object_with_version())
            .collect::<Result<_, _>>()?;
        let newest = classes
            .iter()
            .filter(|class| class.annotation(IS_DEFAULT) == Some("true"))
            .min_by_key(|&class| (Reverse(class.creation_timestamp()), class.name()));
        if let Some(name) = newest.and_then(Object::name) {
            ingress.set_path(CLASS, name.into());
        }
        Ok(())
    }
}
