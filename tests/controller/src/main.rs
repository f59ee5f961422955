//! A controller that keeps a ConfigMap for each Greeting. `greeter crd` prints the CustomResourceDefinition.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::runtime::{Controller, controller::Action, watcher};
use kube::{Api, Client, CustomResource, KubeSchema};
use kube::{CustomResourceExt as _, Resource as _, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(CustomResource, KubeSchema, Clone, Debug, Deserialize, Serialize)]
#[kube(group = "example.com", version = "v1", kind = "Greeting", namespaced)]
#[kube(status = "GreetingStatus")]
#[kube(printcolumn = r#"{"name": "Text", "type": "string", "jsonPath": ".status.text"}"#)]
struct GreetingSpec {
    #[x_kube(validation = Rule::new("self != ''").message("must not be empty"))]
    name: String,
}

#[derive(KubeSchema, Clone, Debug, Deserialize, Serialize)]
struct GreetingStatus {
    text: String,
}

async fn reconcile(greeting: Arc<Greeting>, client: Arc<Client>) -> kube::Result<Action> {
    let (name, namespace) = (
        greeting.name_any(),
        greeting.namespace().unwrap_or_default(),
    );
    let text = format!("Hello, {}!", greeting.spec.name);
    let apply = PatchParams::apply("greeter").force();

    // The owner reference has the garbage collector delete the ConfigMap with its Greeting.
    let map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "ownerReferences": [greeting.controller_owner_ref(&())]},
        "data": {"text": text},
    });
    Api::<ConfigMap>::namespaced((*client).clone(), &namespace)
        .patch(&name, &apply, &Patch::Apply(map))
        .await?;

    let status =
        json!({"apiVersion": "example.com/v1", "kind": "Greeting", "status": {"text": text}});
    Api::<Greeting>::namespaced((*client).clone(), &namespace)
        .patch_status(&name, &apply, &Patch::Apply(status))
        .await?;
    Ok(Action::await_change())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    if std::env::args().nth(1).as_deref() == Some("crd") {
        println!("{}", serde_json::to_string_pretty(&Greeting::crd())?);
        return Ok(());
    }
    // Uses the kubeconfig, or in a pod its service account.
    let client = Client::try_default().await?;
    let retry = |_, _: &_, _| Action::requeue(Duration::from_secs(5));
    Controller::new(
        Api::<Greeting>::all(client.clone()),
        watcher::Config::default(),
    )
    .owns(
        Api::<ConfigMap>::all(client.clone()),
        watcher::Config::default(),
    )
    .shutdown_on_signal()
    .run(reconcile, retry, Arc::new(client))
    .for_each(async |result| {
        if let Err(error) = result {
            eprintln!("{error:?}");
        }
    })
    .await;
    Ok(())
}
