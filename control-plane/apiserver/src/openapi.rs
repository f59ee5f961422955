//! `/openapi/v2` and `/openapi/v3`: what kubectl validates, merges and explains by.
//!
//! Watches nothing and changes nothing but its own cache. A document is built from the
//! [`Registry`] and the schemas of `kube-types` when it is first asked for or [prepared](prepare), and kept only as the
//! compressed bytes that are served; the parsed form, some megabytes, is dropped at once.
//!
//! - [`operations`]: what can be done at which path, from the registry.
//! - [`v3`]: one document per group and version, and the index.
//! - [`v2`]: one document of everything, for kubectl before 1.27.
//! - [`document`]: the same as protobuf, which is the only form those ask for.
//! - [`custom`]: the paths and schemas of a custom resource.
//! - [`parts`]: the cache, in which each custom resource is a part of its own; [`gzip`] joins them.

mod custom;
mod document;
mod extension;
mod gzip;
mod operations;
mod parts;
mod paths;
mod v2;
mod v3;

use std::sync::Arc;

use ::http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG, VARY};
use ::http::request::Parts;
use ::http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use axum::body::Body;
use pintle_api::aggregator::Extension;
use pintle_api::discovery::{content_hash, matches_etag};
use pintle_api::registry::{Registry, Resource};
use pintle_api::request::negotiate::{accepted, accepts_gzip};
use pintle_kube_types::gvk::GroupVersion;
use pintle_kube_types::status::Status;

use self::gzip::Piece;
use self::parts::{Base, Format};

const JSON: &str = "application/json";
/// `@` is no character of a media type; clients ask with it all the same.
const PROTOBUF_V2_ASKED: [&str; 2] = [
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
];

/// Answers a request below `/openapi`, or `None` when the path is not one of OpenAPI's.
pub(crate) fn serve(
    registry: &Registry,
    extensions: &[Extension],
    parts: &Parts,
) -> Option<Response<Body>> {
    let path = parts.uri.path().trim_end_matches('/');
    let rest = path.strip_prefix("/openapi/")?;
    let (version, document) = rest.split_once('/').unwrap_or((rest, ""));
    let answer = match (version, document) {
        ("v2", "") => Answer::V2,
        ("v3", "") => Answer::Index,
        ("v3", document) => Answer::V3(served_group_version(registry, document)?),
        _ => return None,
    };
    if !matches!(parts.method, Method::GET | Method::HEAD) {
        return Some(failure(&Status::method_not_allowed()));
    }
    Some(respond(registry, extensions, &parts.headers, &answer))
}

enum Answer {
    V2,
    Index,
    V3(GroupVersion),
}

/// The group and version of `api/v1` or `apis/GROUP/VERSION`, if it is served.
fn served_group_version(registry: &Registry, document: &str) -> Option<GroupVersion> {
    registry
        .group_versions()
        .into_iter()
        .map(|(group, version)| GroupVersion::new(group, version))
        .find(|gv| document_path(gv) == document)
}

/// `api/v1`, `apis/apps/v1`.
fn document_path(gv: &GroupVersion) -> String {
    if gv.group.is_empty() {
        format!("api/{}", gv.version)
    } else {
        format!("apis/{}/{}", gv.group, gv.version)
    }
}

/// The resources of a group and version.
fn resources<'a>(
    registry: &'a Registry,
    gv: &'a GroupVersion,
) -> impl Iterator<Item = &'a Arc<Resource>> {
    let all = registry.resources_of(&gv.group);
    all.filter(|resource| resource.version == gv.version)
}

/// Those of them that are not custom resources.
fn built_in<'a>(
    registry: &'a Registry,
    gv: &'a GroupVersion,
) -> impl Iterator<Item = &'a Arc<Resource>> {
    resources(registry, gv).filter(|resource| !resource.is_custom())
}

/// Changes whenever the paths or schemas of a resource may have changed.
fn fingerprint(resource: &Resource) -> String {
    let subresources: Vec<&str> = resource.subresources.iter().map(|s| s.name).collect();
    format!(
        "{} {} {} {} {:?} {subresources:?} {:?}",
        resource.gvr(),
        resource.kind,
        resource.list_kind,
        resource.namespaced,
        resource.verbs,
        resource.schema.revision()
    )
}

/// Changes whenever a document of these resources may have changed.
fn source_hash<'a>(resources: impl Iterator<Item = &'a Arc<Resource>>) -> String {
    let source: Vec<String> = std::iter::once(env!("CARGO_PKG_VERSION").to_owned())
        .chain(resources.map(|resource| fingerprint(resource)))
        .collect();
    content_hash(source.join("\n").as_bytes())
}

fn respond(
    registry: &Registry,
    extensions: &[Extension],
    request: &HeaderMap,
    answer: &Answer,
) -> Response<Body> {
    let clauses = accepted(request).into_iter();
    let accepted: Vec<String> = clauses.map(|clause| clause.media_type).collect();
    let accepts_json = accepted.is_empty()
        || accepted
            .iter()
            .any(|t| matches!(t.as_str(), JSON | "*/*" | "application/*"));
    let group_versions: Vec<GroupVersion> = registry
        .group_versions()
        .into_iter()
        .map(|(group, version)| GroupVersion::new(group, version))
        .collect();
    match answer {
        Answer::Index if accepts_json => {
            let index = v3::index(
                group_versions
                    .iter()
                    .map(|gv| (document_path(gv), source_hash(resources(registry, gv))))
                    .chain(extension::v3_entries(extensions)),
            );
            let body = index.to_string();
            let etag = content_hash(body.as_bytes());
            encoded(request, JSON, &etag, || vec![Piece::new(body.as_bytes())])
        }
        Answer::V3(gv) if accepts_json => {
            let hash = source_hash(resources(registry, gv));
            encoded(request, JSON, &hash, || v3_pieces(registry, gv))
        }
        Answer::V2 => {
            let preferred = accepted.iter().find(|t| {
                PROTOBUF_V2_ASKED.contains(&t.as_str()) || t.as_str() == JSON || *t == "*/*"
            });
            let (format, content_type) = match preferred {
                Some(t) if PROTOBUF_V2_ASKED.contains(&t.as_str()) => {
                    (Format::V2Protobuf, PROTOBUF_V2_ASKED[1])
                }
                None if !accepts_json => return not_acceptable(),
                _ => (Format::V2, JSON),
            };
            let (custom, others): (Vec<_>, Vec<_>) =
                registry.resources().partition(|it| it.is_custom());
            let base = Base {
                name: String::new(),
                source: source_hash(others.into_iter()) + &extension::v2_hash(extensions),
                build: &|| extension::merge_v2(v2::document(registry, &group_versions), extensions),
            };
            let hash = source_hash(custom.iter().copied()) + &base.source;
            let hash = content_hash(hash.as_bytes());
            encoded(request, content_type, &hash, || {
                parts::join(format, base, &custom)
            })
        }
        _ => not_acceptable(),
    }
}

fn v3_pieces(registry: &Registry, gv: &GroupVersion) -> Vec<Piece> {
    let custom: Vec<_> = resources(registry, gv)
        .filter(|resource| resource.is_custom())
        .collect();
    let base = Base {
        name: document_path(gv),
        source: format!(
            "{} {}",
            source_hash(built_in(registry, gv)),
            custom.is_empty()
        ),
        build: &|| v3::document(registry, gv),
    };
    parts::join(Format::V3, base, &custom)
}

/// Builds the documents that contain the schema of a pod, so that the first `kubectl apply` does not wait for them.
/// They are by far the largest.
pub(crate) fn prepare(registry: &Registry) {
    for group in ["", "apps", "batch"] {
        v3_pieces(registry, &GroupVersion::new(group, "v1"));
    }
}

fn encoded(
    request: &HeaderMap,
    content_type: &'static str,
    hash: &str,
    pieces: impl FnOnce() -> Vec<Piece>,
) -> Response<Body> {
    let etag = format!("\"{hash}\"");
    let mut response = Response::new(Body::empty());
    if matches_etag(request, &etag) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else if accepts_gzip(request) {
        response
            .headers_mut()
            .insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        *response.body_mut() = gzip::compressed(pieces());
    } else {
        *response.body_mut() = gzip::plain(pieces());
    }
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    if let Ok(etag) = HeaderValue::from_str(&etag) {
        headers.insert(ETAG, etag);
    }
    response
}

fn not_acceptable() -> Response<Body> {
    failure(&Status::not_acceptable(&[JSON, PROTOBUF_V2_ASKED[1]]))
}

fn failure(status: &Status) -> Response<Body> {
    let mut response = Response::new(Body::from(serde_json::to_vec(status).unwrap_or_default()));
    *response.status_mut() =
        StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    response
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use pintle_api::registry::strategy::Plain;
    use pintle_api::registry::{ScalePaths, SharedRegistry, Subresource};
    use pintle_kube_types::GroupVersionKind;
    use pintle_kube_types::schema::KindSchema;
    use prost::Message as _;
    use serde_json::Value;

    use super::*;

    fn get(path: &str, headers: &[(&str, &str)]) -> Option<Response<Body>> {
        let mut request = ::http::Request::get(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (parts, ()) = request.body(()).unwrap().into_parts();
        serve(&crate::kinds::registry(), &[], &parts)
    }

    async fn bytes(response: Response<Body>) -> Bytes {
        axum::body::to_bytes(response.into_body(), usize::MAX)
            .await
            .unwrap()
    }

    async fn json(path: &str) -> Value {
        serde_json::from_slice(&bytes(get(path, &[]).unwrap()).await).unwrap()
    }

    #[tokio::test]
    async fn the_index_leads_to_every_group_version() {
        let index = json("/openapi/v3").await;
        let apps = &index["paths"]["apis/apps/v1"]["serverRelativeURL"];
        let url = apps.as_str().unwrap();
        assert!(url.starts_with("/openapi/v3/apis/apps/v1?hash="), "{url}");
        let response = get(url, &[("accept-encoding", "gzip"), ("accept", JSON)]).unwrap();
        assert_eq!(response.headers()[CONTENT_ENCODING], "gzip");
        let etag = response.headers()[ETAG].to_str().unwrap().to_owned();
        let again = get(url, &[("if-none-match", &etag)]).unwrap();
        assert_eq!(again.status(), StatusCode::NOT_MODIFIED);
        assert!(get("/openapi/v3/apis/none/v1", &[]).is_none());
        let refused = get(url, &[("accept", "text/html")]).unwrap();
        assert_eq!(refused.status(), StatusCode::NOT_ACCEPTABLE);
    }

    #[test]
    fn a_prepared_document_is_not_built_again() {
        let registry = crate::kinds::registry();
        prepare(&registry);
        let apps = GroupVersion::new("apps", "v1");
        let base = Base {
            name: "apis/apps/v1".to_owned(),
            source: source_hash(built_in(&registry, &apps)) + " true",
            build: &|| panic!("the document is not cached"),
        };
        assert!(!parts::join(Format::V3, base, &[]).is_empty());
    }

    #[tokio::test]
    async fn v3_has_what_kubectl_looks_for() {
        let apps = json("/openapi/v3/apis/apps/v1").await;
        let item = &apps["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"];
        let gvk = &item["patch"]["x-kubernetes-group-version-kind"];
        assert_eq!(
            (&gvk["group"], &gvk["kind"]),
            (&"apps".into(), &"Deployment".into())
        );
        let parameters = item["patch"]["parameters"].as_array().unwrap();
        for name in ["fieldValidation", "dryRun", "fieldManager", "force"] {
            assert!(parameters.iter().any(|p| p["name"] == name), "{name}");
        }
        let list = &apps["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments"]["get"];
        assert_eq!(list["x-kubernetes-action"], "list");
        let schemas = &apps["components"]["schemas"];
        let name = "io.k8s.api.apps.v1.Deployment";
        assert_eq!(
            schemas[name]["x-kubernetes-group-version-kind"][0]["kind"],
            "Deployment"
        );
        assert_every_reference_resolves(&apps, "#/components/schemas/", schemas);
    }

    #[tokio::test]
    async fn v2_has_the_same_as_json_and_as_protobuf() {
        let v2 = json("/openapi/v2").await;
        let pod = &v2["definitions"]["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
        assert_eq!(pod["x-kubernetes-patch-merge-key"], "name");
        assert_eq!(
            pod["items"]["$ref"],
            "#/definitions/io.k8s.api.core.v1.Container"
        );
        assert_every_reference_resolves(&v2, "#/definitions/", &v2["definitions"]);

        let response = get("/openapi/v2", &[("accept", PROTOBUF_V2_ASKED[0])]).unwrap();
        assert_eq!(response.headers()[CONTENT_TYPE], PROTOBUF_V2_ASKED[1]);
        let document = document::Document::decode(bytes(response).await).unwrap();
        let definitions = document.definitions.unwrap().additional_properties;
        assert_eq!(
            definitions.len(),
            v2["definitions"].as_object().unwrap().len()
        );
        let paths = document.paths.unwrap().path;
        let path = "/apis/apps/v1/namespaces/{namespace}/deployments/{name}";
        let item = paths.iter().find(|p| p.name == path).unwrap();
        let patch = item.value.as_ref().unwrap().patch.as_ref().unwrap();
        assert!(patch.vendor_extension.iter().any(|e| {
            e.name == "x-kubernetes-group-version-kind"
                && e.value.as_ref().unwrap().yaml.contains("Deployment")
        }));
    }

    #[tokio::test]
    async fn a_custom_resource_is_loaded_once_for_each_format() {
        let loads = Arc::new(AtomicUsize::new(0));
        let registry = SharedRegistry::new(Registry::default());
        let add = |group: &'static str, kind: &'static str| {
            let (gvk, loads) = (GroupVersionKind::of(group, "v1", kind), loads.clone());
            let schema = KindSchema::on_demand(gvk, "1".to_owned(), move || {
                loads.fetch_add(1, Ordering::Relaxed);
                serde_json::json!({"type": "object", "description": kind})
            });
            let (plural, table) = (kind.to_lowercase(), Box::new(&pintle_api::table::DEFAULT));
            let resource = Resource::new(schema, &plural, true, Box::new(Plain), table);
            registry.register(resource.with(Subresource::scale(ScalePaths::default())));
        };
        let get = |path: &str, accept: &str| {
            let request = ::http::Request::get(path)
                .header(::http::header::ACCEPT, accept)
                .body(());
            bytes(serve(&registry.snapshot(), &[], &request.unwrap().into_parts().0).unwrap())
        };
        let parse = |json: Bytes| serde_json::from_slice::<Value>(&json).unwrap();
        let pods = crate::kinds::core::pod_template::resource();
        registry.register(pods.with(Subresource::scale(ScalePaths::default())));
        for (i, kind) in ["A", "B", "C"].into_iter().enumerate() {
            add("parts.example.com", kind);
            let name = format!("com.example.parts.v1.{kind}");
            let v2 = parse(get("/openapi/v2", JSON).await);
            assert_eq!(v2["definitions"][&name]["description"], kind);
            assert_every_reference_resolves(&v2, "#/definitions/", &v2["definitions"]);

            let message = get("/openapi/v2", PROTOBUF_V2_ASKED[0]).await;
            let message = document::Document::decode(message).unwrap();
            assert_eq!(message.swagger, "2.0");
            let count = |field: &str| v2[field].as_object().unwrap().len();
            assert_eq!(message.paths.unwrap().path.len(), count("paths"));
            let definitions = message.definitions.unwrap().additional_properties;
            assert_eq!(definitions.len(), count("definitions"));

            let v3 = parse(get("/openapi/v3/apis/parts.example.com/v1", JSON).await);
            let schemas = &v3["components"]["schemas"];
            assert_eq!(schemas[&name]["description"], kind);
            assert_every_reference_resolves(&v3, "#/components/schemas/", schemas);
            // kubectl sends a strategic merge patch wherever it is listed.
            assert!(!v3["paths"].to_string().contains("strategic"));
            assert_eq!(v3["paths"].as_object().unwrap().len(), 4 * (i + 1));
            assert_eq!(loads.load(Ordering::Relaxed), 3 * (i + 1));
        }

        add("core.api.k8s.io", "PodSpec");
        let v2 = String::from_utf8(get("/openapi/v2", JSON).await.into()).unwrap();
        assert_eq!(v2.matches(r#""io.k8s.api.core.v1.PodSpec":"#).count(), 1);
        assert!(!v2.contains("/apis/core.api.k8s.io/"));
    }

    fn assert_every_reference_resolves(value: &Value, prefix: &str, definitions: &Value) {
        match value {
            Value::Object(map) => {
                if let Some(Value::String(reference)) = map.get("$ref") {
                    let name = reference.strip_prefix(prefix).unwrap();
                    assert!(definitions.get(name).is_some(), "{reference}");
                }
                for value in map.values() {
                    assert_every_reference_resolves(value, prefix, definitions);
                }
            }
            Value::Array(values) => {
                for value in values {
                    assert_every_reference_resolves(value, prefix, definitions);
                }
            }
            _ => {}
        }
    }
}
