//! Admission of streams and proxies, whose options are the object of a CONNECT.

use ::http::Uri;
use ::http::request::Parts;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{Object, Status};
use pintle_util::percent::percent_encode;
use serde_json::Value;

use crate::access::Access;
use crate::admission::{Options, Review};
use crate::pipeline::Core;
use crate::registry::Attributes;
use crate::request::long_query;
use crate::request::path::Query;

const FLAGS: [&str; 4] = ["stdin", "stdout", "stderr", "tty"];

impl Core {
    /// Authorizes and admits a stream or proxy request, and writes changed options back into its URI and the path
    /// below `proxy/`.
    pub(crate) async fn admit_connect(
        &self,
        attributes: &Attributes,
        parts: &mut Parts,
        proxied: &mut Option<String>,
    ) -> Result<(), Status> {
        self.authorize(attributes).await?;
        let subresource = attributes.subresource.as_deref().unwrap_or_default();
        // A WebSocket upgrade is a GET, which a role that only reads would allow.
        let access = attributes.access();
        if matches!(subresource, "attach" | "exec" | "portforward") && access.verb != "create" {
            let create = Access {
                verb: "create",
                ..access
            };
            self.authorizers.check(&create).await?;
        }
        if self
            .storage
            .read(&attributes.key(attributes.name()?))?
            .is_none()
        {
            self.storage.catch_up().await?;
        }
        if subresource == "log" {
            // It is a read.
            return Ok(());
        }
        let mut review = Review::new(self, attributes, Options::Connect, None);
        let mut options = Object::of_kind(&review.kind());
        options.0.remove("metadata");
        let uri = &parts.uri;
        if subresource == "proxy" {
            long_query::check_forwardable(&parts.extensions)?;
            read_path(&mut options, uri, proxied.as_deref());
        } else {
            let query = long_query::whole(uri, &parts.extensions);
            read_query(&mut options, subresource, query)?;
        }
        let sent = options.clone();
        self.admission.mutate(&mut review, &mut options).await?;
        self.admission.validate(&mut review, Some(&options)).await?;
        if options == sent {
            return Ok(());
        }
        let target = if subresource == "proxy" {
            let path = text(at(&options, "/path"));
            let below = path.strip_prefix('/').unwrap_or(path);
            *proxied = Some(below.to_owned());
            let query = uri.query().map(|query| format!("?{query}"));
            let path = format!("{}/{below}", proxy_root(attributes)?);
            percent_encode(&path, b"/:") + &query.unwrap_or_default()
        } else {
            format!("{}?{}", uri.path(), query(&options))
        };
        long_query::set_target(parts, &target)?;
        if subresource == "proxy" {
            long_query::check_forwardable(&parts.extensions)?;
        }
        Ok(())
    }
}

fn read_path(options: &mut Object, uri: &Uri, proxied: Option<&str>) {
    let mut path = match proxied {
        None | Some("") => String::new(),
        Some(below) => format!("/{below}"),
    };
    if uri.path().ends_with('/') && !path.ends_with('/') {
        path.push('/');
    }
    if !path.is_empty() {
        options.set_path(&["path"], path.into());
    }
}

fn read_query(options: &mut Object, subresource: &str, query: &str) -> Result<(), Status> {
    let query = Query::parse(query);
    if subresource == "portforward" {
        let ports = query.all("ports").join(",");
        let ports: Vec<u16> = ports.split(',').filter_map(|it| it.parse().ok()).collect();
        if !ports.is_empty() {
            options.set_path(&["ports"], ports.into());
        }
        return Ok(());
    }
    for flag in FLAGS {
        if query.flag(flag)? == Some(true) {
            options.set_path(&[flag], true.into());
        }
    }
    if let Some(container) = query.get("container").filter(|name| !name.is_empty()) {
        options.set_path(&["container"], container.into());
    }
    if subresource == "exec" {
        options.set_path(&["command"], query.all("command").into());
    }
    Ok(())
}

fn query(options: &Object) -> String {
    let mut pairs = Vec::new();
    for name in FLAGS.into_iter().chain(["container", "command", "ports"]) {
        let values = match options.0.get(name) {
            None | Some(Value::Null) => &[],
            Some(list @ Value::Array(_)) => items(list),
            Some(single) => std::slice::from_ref(single),
        };
        for value in values {
            let value = value.as_str().map_or_else(|| value.to_string(), Into::into);
            pairs.push(format!("{name}={}", percent_encode(&value, b"")));
        }
    }
    pairs.join("&")
}

fn proxy_root(attributes: &Attributes) -> Result<String, Status> {
    let scope = attributes.namespace.as_ref();
    let scope = scope.map(|namespace| format!("/namespaces/{namespace}"));
    Ok(format!(
        "/api/v1{}/{}/{}/proxy",
        scope.unwrap_or_default(),
        attributes.resource.plural,
        attributes.name()?
    ))
}
