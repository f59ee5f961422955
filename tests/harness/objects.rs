//! Creates the objects of a manifest without kubectl, which would first parse an OpenAPI document for half a second.

use std::path::Path;

use pintle_lab::{Api, Request};
use pintle_yaml::Dialect;
use serde_json::{Value, json};

/// What `kubectl create` or `kubectl apply` would do with a new object. Unknown fields are an error there too.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Create,
    Apply,
}

/// Creates objects up to the first that exists or is refused. Returns the rest of the manifest for kubectl, if there is one.
pub fn create_new(kubeconfig: &Path, manifest: &str, verb: Verb) -> Option<String> {
    let objects = pintle_yaml::documents::<Value>(manifest, Dialect::Manifest);
    let (Some(mut api), Ok(objects)) = (super::fields::api(kubeconfig), objects) else {
        return Some(manifest.to_owned());
    };
    let is_done = |object: &&Value| object.is_null() || create(&mut api, object, verb).is_some();
    let rest = objects.iter().skip_while(is_done);
    let rest: String = rest
        .flat_map(|object| ["---\n".to_owned(), format!("{object}\n")])
        .collect();
    (!rest.is_empty()).then_some(rest)
}

fn create(api: &mut Api, object: &Value, verb: Verb) -> Option<()> {
    let version = object["apiVersion"].as_str()?;
    let root = if version.contains('/') { "apis" } else { "api" };
    let discovery = api.get(&format!("/{root}/{version}")).ok()?;
    let mut resources = discovery["resources"].as_array()?.iter();
    // A subresource comes after its resource.
    let resource = resources.find(|resource| resource["kind"] == object["kind"])?;
    let mut object = object.clone();
    let metadata = object["metadata"].as_object_mut()?;
    let mut scope = String::new();
    if resource["namespaced"] == true {
        let namespace = metadata.entry("namespace").or_insert("default".into());
        scope = format!("/namespaces/{}", namespace.as_str()?);
    }
    let mut manager = "kubectl-create";
    if verb == Verb::Apply {
        manager = "kubectl-client-side-apply";
        // To the byte as kubectl writes it, so that applying the manifest again changes nothing.
        let metadata = object["metadata"].as_object_mut()?;
        metadata.entry("annotations").or_insert(json!({}));
        let mut applied = format!("{object}\n");
        for (plain, escaped) in [("<", r"\u003c"), (">", r"\u003e"), ("&", r"\u0026")] {
            applied = applied.replace(plain, escaped);
        }
        object["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"] =
            applied.into();
    }
    let plural = resource["name"].as_str()?;
    let path =
        format!("/{root}/{version}{scope}/{plural}?fieldManager={manager}&fieldValidation=Strict");
    api.call(&Request::post(&path, &object)).ok().map(drop)
}
