//! The table of field numbers by which the API reads and writes Kubernetes' protobuf bodies.
//!
//! Numbers are read from the source of the crate `k8s-pb`, whose `prost` structs carry them; names as
//! JSON has them from the source of `k8s-openapi`, the crate our schemas are made of. `cargo metadata`
//! says where both lie. Only the text of either is read, so that no task waits until they compile.
//!
//! ```text
//!   k8s-pb       struct PodSpec { #[prost(…, tag = "11")] host_network }  ──┐
//!   k8s-openapi  io.k8s.api.core.v1.PodSpec: "hostNetwork", …             ──┼─► numbers.txt
//!   `pointers`   PodSpec: what is told apart from its zero value          ──┘
//! ```
//!
//! What fits nowhere is an error: a message or a field of one crate that the other does not have, a
//! pointer that is no field. What is known to differ stands in [`GONE`] and [`LATER`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use cargo_metadata::{Metadata, MetadataCommand, Package};

use super::pointers::POINTERS;
use super::schemas::{self, Schemas, short};
use super::support::Support;

/// The directory of the generated files.
const OUTPUT: &str = "proto/kube-types/src/schema";
/// The module with the served version.
const VERSION: &str = "proto/kube-types/src/version.rs";

/// The directories of both crates that hold served kinds.
const FOLDERS: [&str; 4] = [
    "api",
    "apiextensions_apiserver",
    "apimachinery",
    "kube_aggregator",
];

/// The kinds that come in protobuf: those the API serves and those of their subresources.
const ROOTS: &[&str] = &[
    "io.k8s.api.admissionregistration.v1.MutatingAdmissionPolicy",
    "io.k8s.api.admissionregistration.v1.MutatingAdmissionPolicyBinding",
    "io.k8s.api.admissionregistration.v1.MutatingWebhookConfiguration",
    "io.k8s.api.admissionregistration.v1.ValidatingAdmissionPolicy",
    "io.k8s.api.admissionregistration.v1.ValidatingAdmissionPolicyBinding",
    "io.k8s.api.admissionregistration.v1.ValidatingWebhookConfiguration",
    "io.k8s.api.apps.v1.ControllerRevision",
    "io.k8s.api.apps.v1.DaemonSet",
    "io.k8s.api.apps.v1.Deployment",
    "io.k8s.api.apps.v1.ReplicaSet",
    "io.k8s.api.apps.v1.StatefulSet",
    "io.k8s.api.authentication.v1.SelfSubjectReview",
    "io.k8s.api.authentication.v1.TokenRequest",
    "io.k8s.api.authentication.v1.TokenReview",
    "io.k8s.api.authorization.v1.LocalSubjectAccessReview",
    "io.k8s.api.authorization.v1.SelfSubjectAccessReview",
    "io.k8s.api.authorization.v1.SelfSubjectRulesReview",
    "io.k8s.api.authorization.v1.SubjectAccessReview",
    "io.k8s.api.autoscaling.v1.HorizontalPodAutoscaler",
    "io.k8s.api.autoscaling.v1.Scale",
    "io.k8s.api.autoscaling.v2.HorizontalPodAutoscaler",
    "io.k8s.api.batch.v1.CronJob",
    "io.k8s.api.batch.v1.Job",
    "io.k8s.api.certificates.v1.CertificateSigningRequest",
    "io.k8s.api.certificates.v1.ClusterTrustBundle",
    "io.k8s.api.certificates.v1.PodCertificateRequest",
    "io.k8s.api.coordination.v1.Lease",
    "io.k8s.api.core.v1.Binding",
    "io.k8s.api.core.v1.ComponentStatus",
    "io.k8s.api.core.v1.ConfigMap",
    "io.k8s.api.core.v1.Endpoints",
    "io.k8s.api.core.v1.Event",
    "io.k8s.api.core.v1.LimitRange",
    "io.k8s.api.core.v1.Namespace",
    "io.k8s.api.core.v1.Node",
    "io.k8s.api.core.v1.PersistentVolume",
    "io.k8s.api.core.v1.PersistentVolumeClaim",
    "io.k8s.api.core.v1.Pod",
    "io.k8s.api.core.v1.PodTemplate",
    "io.k8s.api.core.v1.ReplicationController",
    "io.k8s.api.core.v1.ResourceQuota",
    "io.k8s.api.core.v1.Secret",
    "io.k8s.api.core.v1.Service",
    "io.k8s.api.core.v1.ServiceAccount",
    "io.k8s.api.discovery.v1.EndpointSlice",
    "io.k8s.api.events.v1.Event",
    "io.k8s.api.flowcontrol.v1.FlowSchema",
    "io.k8s.api.flowcontrol.v1.PriorityLevelConfiguration",
    "io.k8s.api.networking.v1.IPAddress",
    "io.k8s.api.networking.v1.Ingress",
    "io.k8s.api.networking.v1.IngressClass",
    "io.k8s.api.networking.v1.NetworkPolicy",
    "io.k8s.api.networking.v1.ServiceCIDR",
    "io.k8s.api.node.v1.RuntimeClass",
    "io.k8s.api.policy.v1.Eviction",
    "io.k8s.api.policy.v1.PodDisruptionBudget",
    "io.k8s.api.rbac.v1.ClusterRole",
    "io.k8s.api.rbac.v1.ClusterRoleBinding",
    "io.k8s.api.rbac.v1.Role",
    "io.k8s.api.rbac.v1.RoleBinding",
    "io.k8s.api.resource.v1.DeviceClass",
    "io.k8s.api.resource.v1.DeviceTaintRule",
    "io.k8s.api.resource.v1.ResourceClaim",
    "io.k8s.api.resource.v1.ResourceClaimTemplate",
    "io.k8s.api.resource.v1.ResourceSlice",
    "io.k8s.api.scheduling.v1.PriorityClass",
    "io.k8s.api.scheduling.v1beta1.PodGroup",
    "io.k8s.api.scheduling.v1beta1.Workload",
    "io.k8s.api.storage.v1.CSIDriver",
    "io.k8s.api.storage.v1.CSINode",
    "io.k8s.api.storage.v1.CSIStorageCapacity",
    "io.k8s.api.storage.v1.StorageClass",
    "io.k8s.api.storage.v1.VolumeAttachment",
    "io.k8s.api.storage.v1.VolumeAttributesClass",
    "io.k8s.api.storagemigration.v1.StorageVersionMigration",
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition",
    "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions",
    "io.k8s.apimachinery.pkg.apis.meta.v1.Status",
    "io.k8s.kube-aggregator.pkg.apis.apiregistration.v1.APIService",
];

/// Fields of `k8s-pb`, which models an earlier version, that the served version has no more.
const GONE: &[(&str, &str)] = &[("core.v1.PodSpec", "workload_ref")];

/// Fields of the served version that are newer than `k8s-pb`.
const LATER: &str = include_str!("later.txt");

/// A message of `k8s-pb`.
#[derive(Debug, PartialEq, Eq)]
struct Message {
    /// Its name in `k8s-pb`'s spelling, with the package.
    name: String,
    fields: Vec<Field>,
}

/// A field of a message.
#[derive(Debug, PartialEq, Eq)]
struct Field {
    number: u32,
    name: String,
    /// The folded name of the message it holds, if it holds one.
    message: Option<String>,
}

/// A definition of `k8s-openapi`.
#[derive(Debug, PartialEq, Eq)]
struct Definition {
    name: String,
    /// Its properties by their folded name; none where it is no struct.
    properties: BTreeMap<String, String>,
}

/// The paths and contents of the table and of the [schemas](super::schemas) of the same kinds.
pub(super) fn generate(workspace: &Path) -> Result<Vec<(PathBuf, String)>> {
    let metadata = MetadataCommand::new()
        .manifest_path(workspace.join("Cargo.toml"))
        // Neither crate depends on the platform; others' dependencies need not be there.
        .other_options([
            "--filter-platform".into(),
            "x86_64-unknown-linux-gnu".into(),
        ])
        .exec()
        .context("asking cargo for the crates of the workspace")?;
    let numbers = package(&metadata, "k8s-pb")?;
    let names = package(&metadata, "k8s-openapi")?;
    let version = served_version(&metadata, names)?;
    let support = Support::read(&workspace.join(OUTPUT).join("support.txt"))?;
    let schemas = schemas::parse_all(&sources(&source(names)?.join(&version))?);
    let baseline = sources(&source(names)?.join(&support.baseline))
        .context("failed to read the baseline of support.txt")?;
    let baseline = schemas::parse_all(&baseline);
    let faults = support.faults(ROOTS, &schemas, &baseline);
    ensure!(faults.is_empty(), "in support.txt:\n{}", faults.join("\n"));

    let mut messages = messages(&source(numbers)?)?;
    add_later(&mut messages, &schemas)?;
    let definitions = schemas
        .iter()
        .map(|(name, schema)| (folded(name), definition_of(name, schema)))
        .collect();
    let lines = Table {
        messages: &messages,
        definitions: &definitions,
    }
    .lines()?;
    let mut text = header(numbers, names);
    for (message, fields) in lines {
        writeln!(text, "{message}{fields}")?;
    }
    let files = schemas::generate(ROOTS, &schemas, &crate_of(names))?;
    let files = files.into_iter().chain([("numbers.txt", text)]);
    Ok(files
        .map(|(name, text)| (workspace.join(OUTPUT).join(name), text))
        .chain([(workspace.join(VERSION), version_module(&version))])
        .collect())
}

/// The constants for a feature of `k8s-openapi`.
fn version_module(feature: &str) -> String {
    let minor = feature.trim_start_matches("v1_");
    format!(
        r#"//! The served version of Kubernetes, which is the workspace's feature of `k8s-openapi`.
//!
//! Generated by `cargo xtask codegen`; do not edit.

/// The minor version.
pub const MINOR: &str = "{minor}";
/// The major and minor version.
pub const RELEASE: &str = "1.{minor}";
/// The version that servers and nodes report, before their suffix.
pub const GIT_VERSION: &str = "v1.{minor}.0";
"#
    )
}

/// The rows of [`LATER`]: a type, and its `NUMBER:FIELD` entries.
fn later() -> impl Iterator<Item = (&'static str, std::str::SplitWhitespace<'static>)> {
    let rows = LATER.lines().filter(|line| !line.starts_with('#'));
    rows.map(str::split_whitespace)
        .filter_map(|mut words| Some((words.next()?, words)))
}

/// Adds the fields of [`LATER`].
fn add_later(messages: &mut BTreeMap<String, Message>, schemas: &Schemas) -> Result<()> {
    for (message, entries) in later() {
        let found = schemas.iter().find(|(name, _)| short(name) == message);
        let (name, schema) = found.with_context(|| format!("k8s-openapi has no {message}"))?;
        let known = messages.entry(folded(name)).or_insert(Message {
            name: name.clone(),
            fields: Vec::new(),
        });
        for entry in entries {
            let parsed = entry.split_once(':');
            let parsed = parsed.and_then(|(number, field)| Some((number.parse().ok()?, field)));
            let (number, field) =
                parsed.with_context(|| format!("invalid entry {entry}: expected NUMBER:FIELD"))?;
            ensure!(
                known.fields.iter().all(|known| known.number != number),
                "k8s-pb now has field {number} of {message}: remove it from later.txt"
            );
            let field = field.trim_start_matches('?');
            known.fields.push(Field {
                number,
                name: field.to_owned(),
                message: schemas::referenced(&schema["properties"][field]).map(folded),
            });
        }
    }
    Ok(())
}

fn crate_of(package: &Package) -> String {
    let licence = package.license.as_deref().unwrap_or("unknown licence");
    format!("{} {} ({licence})", package.name, package.version)
}

fn header(numbers: &Package, names: &Package) -> String {
    format!(
        "# Generated by `cargo xtask codegen`; do not edit.\n\
         # Numbers: {}. Names: {}.\n",
        crate_of(numbers),
        crate_of(names),
    )
}

fn package<'a>(metadata: &'a Metadata, name: &str) -> Result<&'a Package> {
    metadata
        .packages
        .iter()
        .find(|package| package.name.as_str() == name)
        .with_context(|| format!("the workspace does not use {name}"))
}

fn source(package: &Package) -> Result<PathBuf> {
    let root = package.manifest_path.parent();
    let root = root.with_context(|| format!("{} lies nowhere", package.name))?;
    Ok(root.join("src").into_std_path_buf())
}

/// The version of Kubernetes that the workspace takes of `k8s-openapi`, as the name of its feature.
fn served_version(metadata: &Metadata, package: &Package) -> Result<String> {
    let nodes = metadata.resolve.iter().flat_map(|resolve| &resolve.nodes);
    nodes
        .filter(|node| node.id == package.id)
        .flat_map(|node| &node.features)
        .map(ToString::to_string)
        .find(|feature| feature.starts_with("v1_"))
        .context("no version of k8s-openapi is selected")
}

/// The spelling in which both crates agree: small letters without underscores or hyphens.
fn folded(name: &str) -> String {
    name.chars()
        .filter(|c| !matches!(c, '_' | '-'))
        .map(|c| c.to_ascii_lowercase())
        .collect()
}

fn rust_files(folder: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    let entries =
        std::fs::read_dir(folder).with_context(|| format!("reading {}", folder.display()))?;
    for entry in entries {
        let path = entry?.path();
        if path.is_dir() {
            rust_files(&path, found)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    Ok(())
}

/// Reads every message of `k8s-pb`, by folded name.
fn messages(source: &Path) -> Result<BTreeMap<String, Message>> {
    let mut files = Vec::new();
    for folder in FOLDERS {
        rust_files(&source.join(folder), &mut files)?;
    }
    let mut messages = BTreeMap::new();
    for file in files {
        let folder = file.parent().and_then(|f| f.strip_prefix(source).ok());
        let package: Vec<String> = folder
            .iter()
            .flat_map(|folder| folder.iter())
            .map(|part| part.to_string_lossy().into_owned())
            .collect();
        let text = std::fs::read_to_string(&file)
            .with_context(|| format!("reading {}", file.display()))?;
        for message in
            messages_of(&package, &text).with_context(|| format!("reading {}", file.display()))?
        {
            messages.insert(folded(&message.name), message);
        }
    }
    Ok(messages)
}

fn messages_of(package: &[String], text: &str) -> Result<Vec<Message>> {
    let mut messages = Vec::new();
    for item in syn::parse_file(text)?.items {
        let syn::Item::Struct(item) = item else {
            continue;
        };
        let name = format!("io.k8s.{}.{}", package.join("."), item.ident);
        let fields = item
            .fields
            .iter()
            .map(|field| read_field(package, field))
            .collect::<Result<_>>()
            .with_context(|| format!("reading {name}"))?;
        messages.push(Message { name, fields });
    }
    Ok(messages)
}

fn read_field(package: &[String], field: &syn::Field) -> Result<Field> {
    let ident = field.ident.as_ref().context("a field without a name")?;
    let name = ident.to_string();
    let name = name.trim_start_matches("r#").to_owned();
    let attribute = field
        .attrs
        .iter()
        .find(|attribute| attribute.path().is_ident("prost"))
        .with_context(|| format!("{name} has no prost attribute"))?;
    let (mut number, mut is_message) = (None, false);
    attribute.parse_nested_meta(|meta| {
        let value = match meta.value() {
            Ok(value) => Some(value.parse::<syn::LitStr>()?),
            Err(_) => None,
        };
        if meta.path.is_ident("tag") {
            number = value.and_then(|v| v.value().parse().ok());
        } else if meta.path.is_ident("message") {
            is_message = true;
        } else if meta.path.is_ident("btree_map") {
            is_message = value.is_some_and(|v| v.value().ends_with(", message"));
        }
        Ok(())
    })?;
    let message = if is_message {
        Some(message_of(package, &field.ty)?)
    } else {
        None
    };
    Ok(Field {
        number: number.with_context(|| format!("{name} has no number"))?,
        name,
        message,
    })
}

/// The folded name of the message in `Option<…>`, `Vec<…>` or `BTreeMap<String, …>`.
fn message_of(package: &[String], mut ty: &syn::Type) -> Result<String> {
    loop {
        let syn::Type::Path(path) = ty else {
            bail!("a type that is no path");
        };
        let last = path.path.segments.last().context("an empty path")?;
        if let syn::PathArguments::AngleBracketed(arguments) = &last.arguments {
            match arguments.args.last() {
                Some(syn::GenericArgument::Type(inner)) => ty = inner,
                _ => bail!("{} of no type", last.ident),
            }
            continue;
        }
        let mut full = package.to_vec();
        for segment in &path.path.segments {
            if segment.ident == "super" {
                full.pop();
            } else {
                full.push(segment.ident.to_string());
            }
        }
        return Ok(folded(&format!("io.k8s.{}", full.join("."))));
    }
}

/// The text of each file of one version of `k8s-openapi`.
fn sources(source: &Path) -> Result<Vec<String>> {
    let mut files = Vec::new();
    for folder in FOLDERS {
        rust_files(&source.join(folder), &mut files)?;
    }
    let read = |file: &PathBuf| {
        std::fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))
    };
    files.iter().map(read).collect()
}

fn definition_of(name: &str, schema: &serde_json::Value) -> Definition {
    let properties = schemas::properties(schema).map(|(name, _)| (folded(name), name.clone()));
    Definition {
        name: name.to_owned(),
        properties: properties.collect(),
    }
}

struct Table<'a> {
    messages: &'a BTreeMap<String, Message>,
    definitions: &'a BTreeMap<String, Definition>,
}

/// What the table makes of a field.
enum Entry<'a> {
    Property(&'a str),
    /// The fields of the message of this folded name are the parent's own.
    Part(&'a str),
    Gone,
}

impl Table<'_> {
    /// Each message that is reachable, with the text of its fields.
    fn lines(&self) -> Result<BTreeMap<String, String>> {
        let mut lines = BTreeMap::new();
        let mut faults = Vec::new();
        // Messages to read, each with the definition that has its properties: its own, or that of
        // the message that it is a part of.
        let mut open: VecDeque<(String, String)> = ROOTS
            .iter()
            .map(|root| (folded(root), folded(root)))
            .collect();
        let mut seen = BTreeSet::new();
        let mut found = BTreeSet::new();
        while let Some((message, owner)) = open.pop_front() {
            if !seen.insert(message.clone()) {
                continue;
            }
            let message = self.message(&message)?;
            let definition = self.definition(&owner)?;
            let name = self.spelled(message);
            let mut text = String::new();
            let mut fields: Vec<&Field> = message.fields.iter().collect();
            fields.sort_by_key(|field| field.number);
            for field in fields {
                let number = field.number;
                match self.entry(definition, field) {
                    Some(Entry::Property(property)) => {
                        found.insert((short(name).to_owned(), property.to_owned()));
                        let mark = if is_pointer(name, property) { "?" } else { "" };
                        write!(text, " {number}:{mark}{property}")?;
                        // Of times, quantities and the like the decoder knows how they are encoded.
                        if let Some(inner) = &field.message
                            // A wrapper around a list of strings, which has no definition.
                            && !inner.ends_with("extravalue")
                            // Recursive and with unions: the API has a table of its own.
                            && !inner.ends_with("jsonschemaprops")
                            && (!self.definition(inner)?.properties.is_empty()
                                || inner.ends_with("subresourcestatus")
                                || self.messages.get(inner).is_some_and(|it| it.fields.is_empty()))
                        {
                            open.push_back((inner.clone(), inner.clone()));
                        }
                    }
                    Some(Entry::Part(part)) => {
                        for property in self.inlined(definition, part).unwrap_or_default() {
                            found.insert((short(name).to_owned(), property.to_owned()));
                        }
                        write!(text, " {number}:={}", self.spelled(self.message(part)?))?;
                        let has_own = self.definitions.contains_key(part);
                        let owner = if has_own { part } else { owner.as_str() };
                        open.push_back((part.to_owned(), owner.to_owned()));
                    }
                    Some(Entry::Gone) => {}
                    None => faults.push(format!("{name}.{} is no property", field.name)),
                }
            }
            lines.insert(name.to_owned(), text);
        }
        let has = |message: &str, field: &str| found.contains(&(message.into(), field.into()));
        for name in lines.keys() {
            let definition = self.definitions.get(&folded(name));
            // The envelope has the kind and the version of the whole.
            let is_root = |property: &str| {
                ROOTS.contains(&name.as_str()) && ["apiVersion", "kind"].contains(&property)
            };
            for property in definition.iter().flat_map(|d| d.properties.values()) {
                if !has(short(name), property) && !is_root(property) {
                    faults.push(format!("{name}.{property} has no number"));
                }
            }
        }
        for (message, fields) in POINTERS {
            for field in fields.iter().filter(|field| !has(message, field)) {
                faults.push(format!("{message}.{field}, a pointer, has no number"));
            }
        }
        ensure!(faults.is_empty(), "{}", faults.join("\n"));
        Ok(lines)
    }

    fn entry<'a>(&'a self, definition: &'a Definition, field: &'a Field) -> Option<Entry<'a>> {
        if let Some(property) = definition.properties.get(&folded(&field.name)) {
            return Some(Entry::Property(property));
        }
        if GONE.contains(&(short(&definition.name), &field.name)) {
            return Some(Entry::Gone);
        }
        let part = field.message.as_deref()?;
        self.inlined(definition, part).map(|_| Entry::Part(part))
    }

    /// The properties of `definition` that hold the fields of `part`, if it is inlined there.
    fn inlined<'a>(&self, definition: &'a Definition, part: &str) -> Option<Vec<&'a str>> {
        let mut properties = Vec::new();
        for field in &self.messages.get(part)?.fields {
            match definition.properties.get(&folded(&field.name)) {
                Some(property) => properties.push(property.as_str()),
                None => properties.extend(self.inlined(definition, field.message.as_deref()?)?),
            }
        }
        (!properties.is_empty()).then_some(properties)
    }

    fn message(&self, name: &str) -> Result<&Message> {
        let message = self.messages.get(name);
        message.with_context(|| format!("k8s-pb has no message {name}"))
    }

    fn definition(&self, name: &str) -> Result<&Definition> {
        let definition = self.definitions.get(name);
        definition.with_context(|| format!("k8s-openapi has no definition {name}"))
    }

    /// A message's name as its definition has it; a part that has none has `k8s-pb`'s.
    fn spelled<'a>(&'a self, message: &'a Message) -> &'a str {
        let definition = self.definitions.get(&folded(&message.name));
        definition.map_or(&message.name, |definition| &definition.name)
    }
}

fn is_pointer(message: &str, property: &str) -> bool {
    POINTERS
        .iter()
        .any(|(of, fields)| *of == short(message) && fields.contains(&property))
        || later()
            .filter(|(of, _)| *of == short(message))
            .flat_map(|(_, entries)| entries)
            .any(|entry| entry.split_once(":?").is_some_and(|it| it.1 == property))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROBE: &str = r#"
        /// A probe.
        #[derive(Clone, PartialEq, ::prost::Message)]
        pub struct Probe {
            #[prost(message, optional, tag = "1")]
            pub handler: ::core::option::Option<ProbeHandler>,
            #[prost(int32, optional, tag = "2")]
            pub period_seconds: ::core::option::Option<i32>,
            #[prost(btree_map = "string, message", tag = "3")]
            pub limits: ::prost::alloc::collections::BTreeMap<
                ::prost::alloc::string::String,
                super::super::super::apimachinery::pkg::api::resource::Quantity,
            >,
            #[prost(string, repeated, tag = "4")]
            pub r#type: ::prost::alloc::vec::Vec<::prost::alloc::string::String>,
        }
        impl Probe {}
        pub struct ProbeHandler {
            #[prost(message, optional, tag = "1")]
            pub http_get: ::core::option::Option<HttpGetAction>,
        }
    "#;

    fn field(number: u32, name: &str, message: Option<&str>) -> Field {
        Field {
            number,
            name: name.to_owned(),
            message: message.map(str::to_owned),
        }
    }

    #[test]
    fn messages_are_read_with_their_numbers_and_types() {
        let package = ["api", "core", "v1"].map(str::to_owned);
        let messages = messages_of(&package, PROBE).unwrap();
        assert_eq!(
            messages[0],
            Message {
                name: "io.k8s.api.core.v1.Probe".to_owned(),
                fields: vec![
                    field(1, "handler", Some("io.k8s.api.core.v1.probehandler")),
                    field(2, "period_seconds", None),
                    field(
                        3,
                        "limits",
                        Some("io.k8s.apimachinery.pkg.api.resource.quantity")
                    ),
                    field(4, "type", None),
                ],
            }
        );
        let broken = PROBE.replace(", tag = \"2\"", "");
        let error = messages_of(&package, &broken).unwrap_err();
        assert_eq!(
            format!("{error:#}"),
            "reading io.k8s.api.core.v1.Probe: period_seconds has no number"
        );
    }

    #[test]
    fn definitions_are_read_with_their_properties() {
        let text = r#"
            fn schema_name() -> std::borrow::Cow<'static, str> {
                "io.k8s.api.core.v1.Probe".into()
            }
            crate::schemars::json_schema!({
                "properties": {
                    "httpGet": {},
                },
            })
        "#;
        let schemas = schemas::parse_all(&[text.to_owned(), "pub mod api;".to_owned()]);
        let (name, schema) = schemas.first_key_value().unwrap();
        let definition = definition_of(name, schema);
        assert_eq!(definition.name, "io.k8s.api.core.v1.Probe");
        let properties = BTreeMap::from([("httpget".to_owned(), "httpGet".to_owned())]);
        assert_eq!(definition.properties, properties);
        assert_eq!(schemas.len(), 1);
    }

    fn scale(extra: &[(&str, &str)]) -> Result<BTreeMap<String, String>> {
        // Every root is a message of one field, and `extra` more properties or fields.
        let mut messages = BTreeMap::new();
        let mut definitions = BTreeMap::new();
        for root in ROOTS {
            let mut fields = vec![field(1, "name", None)];
            let mut properties = BTreeMap::from([("name".to_owned(), "name".to_owned())]);
            for (side, name) in extra {
                if *side == "message" {
                    fields.push(field(2, name, None));
                } else {
                    properties.insert(folded(name), (*name).to_owned());
                }
            }
            let name = (*root).to_owned();
            messages.insert(folded(root), Message { name, fields });
            let name = (*root).to_owned();
            definitions.insert(folded(root), Definition { name, properties });
        }
        let (messages, definitions) = (&messages, &definitions);
        Table {
            messages,
            definitions,
        }
        .lines()
    }

    #[test]
    fn what_fits_nowhere_is_an_error() {
        let faults = |extra| scale(extra).unwrap_err().to_string();
        let scale = "io.k8s.api.autoscaling.v1.Scale";
        let plain = faults(&[]);
        assert!(!plain.contains(scale), "{plain}");
        assert!(
            plain.contains("core.v1.PodSpec.priority, a pointer, has no number"),
            "{plain}"
        );
        // Those the envelope has.
        assert_eq!(faults(&[("definition", "kind")]), plain);
        let later = faults(&[("definition", "later")]);
        assert!(
            later.contains(&format!("{scale}.later has no number")),
            "{later}"
        );
        let gone = faults(&[("message", "gone")]);
        assert!(
            gone.contains(&format!("{scale}.gone is no property")),
            "{gone}"
        );
    }
}
