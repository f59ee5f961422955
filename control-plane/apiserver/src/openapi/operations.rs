//! What can be done at which path: the registry's resources as operations, in a form both
//! versions of OpenAPI are written from.
//!
//! Pure.

use pintle_api::registry::{Registry, Resource, Subresource};
use pintle_kube_types::gvk::GroupVersion;
use pintle_util::sort::Order as _;

/// A query or path parameter.
pub(super) struct Parameter {
    pub(super) name: &'static str,
    pub(super) type_: &'static str,
    pub(super) description: &'static str,
}

const fn parameter(
    name: &'static str,
    type_: &'static str,
    description: &'static str,
) -> Parameter {
    Parameter {
        name,
        type_,
        description,
    }
}

/// Path parameters.
pub(super) static NAME: Parameter = parameter("name", "string", "name of the object");
pub(super) static NAMESPACE: Parameter = parameter(
    "namespace",
    "string",
    "object name and auth scope, such as for teams and projects",
);
/// Of every operation.
pub(super) static PRETTY: Parameter = parameter(
    "pretty",
    "string",
    "If 'true', the output is pretty printed.",
);

static LIST: &[Parameter] = &[
    parameter(
        "allowWatchBookmarks",
        "boolean",
        "Ask for watch events of type BOOKMARK.",
    ),
    parameter(
        "continue",
        "string",
        "Continue token from the previous page.",
    ),
    parameter(
        "fieldSelector",
        "string",
        "Restrict the objects by their fields.",
    ),
    parameter(
        "labelSelector",
        "string",
        "Restrict the objects by their labels.",
    ),
    parameter(
        "limit",
        "integer",
        "Largest number of objects in one response.",
    ),
    parameter(
        "resourceVersion",
        "string",
        "Revision to read at, or to watch from.",
    ),
    parameter(
        "resourceVersionMatch",
        "string",
        "How resourceVersion is applied to a list.",
    ),
    parameter(
        "sendInitialEvents",
        "boolean",
        "Begin a watch with the present objects.",
    ),
    parameter(
        "timeoutSeconds",
        "integer",
        "Time limit of the list or watch.",
    ),
    parameter("watch", "boolean", "Watch for changes instead of listing."),
];
static DRY_RUN: Parameter = parameter(
    "dryRun",
    "string",
    "When present, changes are not persisted. The only valid value is All.",
);
static WRITE: &[Parameter] = &[
    parameter(
        "dryRun",
        "string",
        "When present, changes are not persisted. The only valid value is All.",
    ),
    parameter(
        "fieldManager",
        "string",
        "Name of the actor making the change.",
    ),
    parameter(
        "fieldValidation",
        "string",
        "What to do about unknown and duplicate fields: Ignore, Warn or Strict.",
    ),
];
static FORCE: Parameter = parameter(
    "force",
    "boolean",
    "Take over fields that other managers own (apply patches only).",
);
static DELETE: &[Parameter] = &[
    parameter(
        "gracePeriodSeconds",
        "integer",
        "Seconds before the object is deleted.",
    ),
    parameter(
        "orphanDependents",
        "boolean",
        "Deprecated: use propagationPolicy.",
    ),
    parameter(
        "propagationPolicy",
        "string",
        "Orphan, Background or Foreground.",
    ),
];
static LOG: &[Parameter] = &[
    parameter("container", "string", "Container to read the log of."),
    parameter("follow", "boolean", "Follow the log."),
    parameter(
        "insecureSkipTLSVerifyBackend",
        "boolean",
        "Do not verify the node's certificate.",
    ),
    parameter(
        "limitBytes",
        "integer",
        "Maximum number of bytes to return.",
    ),
    parameter(
        "previous",
        "boolean",
        "Read the log of the container's previous instance.",
    ),
    parameter(
        "sinceSeconds",
        "integer",
        "Return only lines newer than this many seconds.",
    ),
    parameter("stream", "string", "All, Stdout or Stderr."),
    parameter(
        "tailLines",
        "integer",
        "Number of lines to return from the end of the log.",
    ),
    parameter(
        "timestamps",
        "boolean",
        "Prefix each line with its timestamp.",
    ),
];
static CONNECT: &[Parameter] = &[
    parameter("command", "string", "Command to execute, without a shell."),
    parameter("container", "string", "Container to connect to."),
    parameter("stderr", "boolean", "Connect the standard error stream."),
    parameter("stdin", "boolean", "Connect the standard input stream."),
    parameter("stdout", "boolean", "Connect the standard output stream."),
    parameter("tty", "boolean", "Allocate a TTY for the command."),
];
static PORT_FORWARD: &[Parameter] = &[parameter("ports", "integer", "Ports to forward.")];

/// Custom resources lack the last one.
static PATCH_TYPES: &[&str] = &[
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];

/// What a body holds.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Shape {
    /// An object of a kind.
    Kind {
        group: String,
        version: String,
        kind: String,
    },
    /// A patch, in one of these media types.
    Patch(&'static [&'static str]),
    /// metav1.DeleteOptions.
    DeleteOptions,
    /// metav1.Status.
    Status,
    /// Text.
    Text,
}

/// One operation.
pub(super) struct Operation {
    pub(super) method: &'static str,
    pub(super) id: String,
    pub(super) description: String,
    /// `x-kubernetes-action`.
    pub(super) action: &'static str,
    /// Group, version and kind it is about.
    pub(super) gvk: (String, String, String),
    pub(super) parameters: Vec<&'static Parameter>,
    pub(super) body: Option<Shape>,
    pub(super) returns: Shape,
    /// Success codes.
    pub(super) codes: &'static [u16],
}

/// A path and what can be done there.
pub(super) struct Endpoint {
    pub(super) path: String,
    pub(super) parameters: Vec<&'static Parameter>,
    pub(super) operations: Vec<Operation>,
}

/// The endpoints of the built-in resources of one group and version, by path.
pub(super) fn endpoints(registry: &Registry, gv: &GroupVersion) -> Vec<Endpoint> {
    let mut endpoints = Vec::new();
    for resource in super::built_in(registry, gv) {
        of_resource(resource, &mut endpoints);
    }
    endpoints.order_by(|a, b| a.path.cmp(&b.path));
    endpoints
}

/// `core_v1`, `apps_v1`: the tag of a group and version.
pub(super) fn tag(gv: &GroupVersion) -> String {
    format!("{}_{}", group_identifier(&gv.group), gv.version)
}

/// `core`, `rbacAuthorization`, `certManagerIo`: a group in the names of generated clients.
fn group_identifier(group: &str) -> String {
    let mut words = group.trim_end_matches(".k8s.io").split(['.', '-']);
    let first = words.next().filter(|it| !it.is_empty()).unwrap_or("core");
    words.fold(first.to_owned(), |name, word| name + &capitalised(word))
}

pub(super) fn of_resource(resource: &Resource, endpoints: &mut Vec<Endpoint>) {
    let root = if resource.group.is_empty() {
        format!("/api/{}", resource.version)
    } else {
        format!("/apis/{}/{}", resource.group, resource.version)
    };
    let plural = &resource.plural;
    let context = Context { resource };
    let scope: Vec<&'static Parameter> = if resource.namespaced {
        vec![&NAMESPACE]
    } else {
        vec![]
    };
    let collection = if resource.namespaced {
        if resource.supports("list") {
            endpoints.push(Endpoint {
                path: format!("{root}/{plural}"),
                parameters: vec![&PRETTY],
                operations: vec![context.list(true)],
            });
        }
        format!("{root}/namespaces/{{namespace}}/{plural}")
    } else {
        format!("{root}/{plural}")
    };
    let item = format!("{collection}/{{name}}");
    let with = |first: &[&'static Parameter]| {
        let mut all = first.to_vec();
        all.extend(&scope);
        all.push(&PRETTY);
        all
    };

    let operations = context.on_collection();
    if !operations.is_empty() {
        endpoints.push(Endpoint {
            path: collection,
            parameters: with(&[]),
            operations,
        });
    }
    let operations = context.on_item();
    if !operations.is_empty() {
        endpoints.push(Endpoint {
            path: item.clone(),
            parameters: with(&[&NAME]),
            operations,
        });
    }
    for subresource in &resource.subresources {
        endpoints.push(Endpoint {
            path: format!("{item}/{}", subresource.name),
            parameters: with(&[&NAME]),
            operations: context.on_subresource(subresource),
        });
    }
}

struct Context<'a> {
    resource: &'a Resource,
}

impl Context<'_> {
    fn shape(&self) -> Shape {
        Shape::Kind {
            group: self.resource.group.to_string(),
            version: self.resource.version.to_string(),
            kind: self.resource.kind.to_string(),
        }
    }

    fn operation(
        &self,
        method: &'static str,
        verb: &'static str,
        action: &'static str,
        what: &str,
        suffix: &str,
    ) -> Operation {
        let resource = self.resource;
        let qualifier = match action {
            "deletecollection" => "Collection".to_owned(),
            "connect" => capitalised(method),
            _ => String::new(),
        };
        let scope = if resource.namespaced {
            "Namespaced"
        } else {
            ""
        };
        Operation {
            method,
            id: format!(
                "{verb}{}{}{qualifier}{scope}{}{suffix}",
                capitalised(&group_identifier(&resource.group)),
                capitalised(&resource.version),
                resource.kind
            ),
            description: format!("{what} {}", resource.kind),
            action,
            gvk: (
                resource.group.to_string(),
                resource.version.to_string(),
                resource.kind.to_string(),
            ),
            parameters: Vec::new(),
            body: None,
            returns: self.shape(),
            codes: &[200],
        }
    }

    fn list(&self, all_namespaces: bool) -> Operation {
        let mut operation = self.operation(
            "get",
            "list",
            "list",
            "list or watch objects of kind",
            if all_namespaces {
                "ForAllNamespaces"
            } else {
                ""
            },
        );
        if all_namespaces {
            operation.id = operation.id.replacen("Namespaced", "", 1);
        }
        operation.parameters = LIST.iter().collect();
        operation.returns = Shape::Kind {
            group: self.resource.group.to_string(),
            version: self.resource.version.to_string(),
            kind: self.resource.list_kind.to_string(),
        };
        operation
    }

    fn on_collection(&self) -> Vec<Operation> {
        let mut operations = Vec::new();
        if self.resource.supports("list") {
            operations.push(self.list(false));
        }
        if self.resource.supports("create") {
            let mut create = self.operation("post", "create", "post", "create a", "");
            create.parameters = WRITE.iter().collect();
            create.body = Some(self.shape());
            create.codes = &[200, 201, 202];
            operations.push(create);
        }
        if self.resource.supports("deletecollection") {
            let mut delete = self.operation(
                "delete",
                "delete",
                "deletecollection",
                "delete collection of",
                "",
            );
            delete.parameters = LIST
                .iter()
                .filter(|p| !matches!(p.name, "watch" | "allowWatchBookmarks"))
                .chain([&DRY_RUN])
                .chain(DELETE)
                .collect();
            delete.body = Some(Shape::DeleteOptions);
            delete.returns = Shape::Status;
            operations.push(delete);
        }
        operations
    }

    fn on_item(&self) -> Vec<Operation> {
        let mut operations = Vec::new();
        for verb in ["get", "update", "delete", "patch"] {
            if self.resource.supports(verb) {
                operations.push(self.item(verb, ""));
            }
        }
        operations
    }

    fn item(&self, verb: &str, suffix: &str) -> Operation {
        match verb {
            "get" => self.operation("get", "read", "get", "read the specified", suffix),
            "update" => {
                let mut put =
                    self.operation("put", "replace", "put", "replace the specified", suffix);
                put.parameters = WRITE.iter().collect();
                put.body = Some(self.shape());
                put.codes = &[200, 201];
                put
            }
            "delete" => {
                let mut delete = self.operation("delete", "delete", "delete", "delete a", suffix);
                delete.parameters = std::iter::once(&DRY_RUN).chain(DELETE).collect();
                delete.body = Some(Shape::DeleteOptions);
                delete.returns = Shape::Status;
                delete.codes = &[200, 202];
                delete
            }
            _ => {
                let mut patch = self.operation(
                    "patch",
                    "patch",
                    "patch",
                    "partially update the specified",
                    suffix,
                );
                patch.parameters = WRITE.iter().chain([&FORCE]).collect();
                let types = PATCH_TYPES.len() - usize::from(self.resource.is_custom());
                patch.body = Some(Shape::Patch(&PATCH_TYPES[..types]));
                patch.codes = &[200, 201];
                patch
            }
        }
    }

    fn on_subresource(&self, subresource: &Subresource) -> Vec<Operation> {
        let suffix = capitalised(subresource.name);
        let connects = matches!(subresource.action, pintle_api::registry::Action::Connect(_))
            && subresource.gvk.kind != self.resource.kind;
        let shape = Shape::Kind {
            group: subresource.gvk.group.to_string(),
            version: subresource.gvk.version.to_string(),
            kind: subresource.gvk.kind.to_string(),
        };
        let mut operations: Vec<Operation> = Vec::new();
        for verb in subresource.verbs {
            let mut operation = match *verb {
                _ if connects => {
                    let method = match *verb {
                        "create" => "post",
                        "update" => "put",
                        other => other,
                    };
                    let what = format!("connect {} requests to", method.to_uppercase());
                    let mut connect = self.operation(method, "connect", "connect", &what, &suffix);
                    connect.parameters = match subresource.name {
                        "portforward" => PORT_FORWARD.iter().collect(),
                        "proxy" => Vec::new(),
                        _ => CONNECT.iter().collect(),
                    };
                    connect.returns = Shape::Text;
                    connect
                }
                "create" => {
                    let mut create = self.operation("post", "create", "post", "create", &suffix);
                    create.parameters = WRITE.iter().collect();
                    create.body = Some(shape.clone());
                    create.returns = shape.clone();
                    create.codes = &[200, 201, 202];
                    create
                }
                "get" | "update" | "patch" => {
                    let mut operation = self.item(verb, &suffix);
                    if operation.body.is_some() && *verb == "update" {
                        operation.body = Some(shape.clone());
                    }
                    operation.returns = shape.clone();
                    operation
                }
                _ => continue,
            };
            if subresource.name == "log" {
                operation.parameters = LOG.iter().collect();
                operation.returns = Shape::Text;
            }
            operation.gvk = (
                subresource.gvk.group.to_string(),
                subresource.gvk.version.to_string(),
                subresource.gvk.kind.to_string(),
            );
            operations.push(operation);
        }
        operations
    }
}

fn capitalised(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| {
        first.to_ascii_uppercase().to_string() + letters.as_str()
    })
}
