//! The fields of a CustomResourceDefinition that `why` reads.
//!
//! Its schemas are left undecoded: they can have hundreds of kilobytes, and a survey reads every definition.

use k8s_openapi::api::admissionregistration::v1::WebhookClientConfig;
use pintle_rest::Resource;
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Definition {
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    group: String,
    names: Names,
    scope: String,
    versions: Vec<Version>,
    conversion: Option<Conversion>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Names {
    plural: String,
    kind: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Version {
    name: String,
    served: bool,
    storage: bool,
}

#[derive(Deserialize)]
struct Conversion {
    webhook: Option<Webhook>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Webhook {
    client_config: Option<WebhookClientConfig>,
}

impl Definition {
    /// Its conversion webhook, if it has several versions to convert between.
    pub(super) fn webhook(&self) -> Option<&WebhookClientConfig> {
        if self.spec.versions.len() < 2 {
            return None;
        }
        let webhook = self.spec.conversion.as_ref()?.webhook.as_ref()?;
        webhook.client_config.as_ref()
    }

    /// The resource that it defines; `None` if no version is served.
    pub(super) fn resource(&self) -> Option<Resource> {
        let spec = &self.spec;
        let served = spec.versions.iter().filter(|version| version.served);
        // The storage version is the least likely to need the conversion webhook.
        let version = served.max_by_key(|version| version.storage)?;
        Some(Resource {
            group: spec.group.clone().into(),
            version: version.name.clone().into(),
            plural: spec.names.plural.clone().into(),
            kind: spec.names.kind.clone().into(),
            namespaced: spec.scope == "Namespaced",
        })
    }
}
