//! Why a volume cannot be set up.

use std::io;
use std::path::{Path, PathBuf};

use pintle_host::budget::Exceeded;
use pintle_reason::{NO_CONFIG_ITEM, Reason, VOLUME_FAILED};
use pintle_view::RequestError;

use crate::downward::DownwardError;
use crate::plugin;

/// Why a volume cannot be set up; Displayed in the `FailedMount` Event.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// One of the volumes.
    #[error("{}", VOLUME_FAILED.with([&"MountVolume.SetUp", .volume]))]
    Volume {
        /// Its name.
        volume: String,
        /// Why.
        source: Box<VolumeError>,
    },
    /// A ConfigMap or Secret is missing.
    #[error("{}", .kind.with([.name]))]
    NotFound {
        /// The message for its kind.
        kind: Reason<1>,
        /// Its name.
        name: String,
    },
    /// It exists, but the node does not have its data.
    #[error(transparent)]
    Unreadable(#[from] pintle_view::Unreadable),
    /// It lacks a key.
    #[error("{}{}", if *.kind == NO_CONFIG_ITEM { "configmap " } else { "" }, .kind.with([.key]))]
    NoKey {
        /// The message for its kind.
        kind: Reason<1>,
        /// The key.
        key: String,
    },
    /// A path that leads out of the volume.
    #[error("path {path:?} is not allowed in a volume")]
    Path {
        /// As given.
        path: String,
    },
    /// A `subPath` cannot be mounted.
    #[error("failed to prepare subPath for volumeMount \"{volume}\" of container \"{container}\"")]
    SubPath {
        /// The volume's name.
        volume: String,
        /// The container's name.
        container: String,
        /// Why.
        source: Box<VolumeError>,
    },
    /// Variables of a `subPathExpr` are unset or empty.
    #[error("missing value for {0}")]
    MissingValue(String),
    /// A `subPathExpr` expands to bytes that are not text.
    #[error("invalid subPathExpr {0:?}: expected its variables to be UTF-8")]
    BinaryPath(String),
    /// The downward API does not know.
    #[error(transparent)]
    Downward(#[from] DownwardError),
    /// The spec expands to more than its limit.
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
    /// The files would use up what the node keeps free.
    #[error("not enough space for {size} bytes in {pool}")]
    NoSpace {
        /// What the files need.
        size: u64,
        /// Where.
        pool: &'static str,
    },
    /// The type check of a host path.
    #[error("hostPath type check failed: {path} is not a {wanted}")]
    HostPath {
        /// The path.
        path: PathBuf,
        /// What it should be.
        wanted: &'static str,
    },
    /// The medium of an `emptyDir` cannot be used.
    #[error(transparent)]
    Medium(#[from] MediumError),
    /// The image of an `image` volume cannot be used.
    #[error(transparent)]
    Image(#[from] pintle_image::ImageError),
    /// No plugin.
    #[error("no volume plugin matched: {kind} volumes are not supported by Pintle")]
    Unsupported {
        /// Which source.
        kind: &'static str,
    },
    /// A mount of a volume that the pod does not have.
    #[error("volumeMounts[].name \"{name}\" matches no volume")]
    NoVolume {
        /// The name.
        name: String,
    },
    /// A container is to start without one of its persistent volumes.
    #[error("cannot find volume \"{0}\" to mount into container")]
    NotMounted(String),
    /// Mounts cannot propagate through a host path.
    #[error(
        "path {path:?} is mounted on {mount:?} but it is not a shared mount; \
         hint: run `mount --make-rshared` on it"
    )]
    NotShared {
        /// The host path.
        path: PathBuf,
        /// The mount that holds it.
        mount: PathBuf,
    },
    /// A volume's record is in an unsupported format.
    #[error(transparent)]
    Format(pintle_util::formats::Newer),
    /// An operation that plugins share.
    #[error(transparent)]
    Plugin(#[from] plugin::PluginError),
    /// No token.
    #[error("failed to fetch token")]
    Token(#[source] RequestError),
    /// No certificate or trust bundle.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// A file operation.
    #[error("failed to {operation} {path}")]
    File {
        /// What.
        operation: &'static str,
        /// Where.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// The background thread that does file operations died.
    #[error("the file operations were aborted")]
    Aborted,
}

impl VolumeError {
    pub(crate) fn file<'a>(
        operation: &'static str,
        path: &'a Path,
    ) -> impl FnOnce(io::Error) -> Self + 'a {
        move |source| Self::File {
            operation,
            path: path.to_path_buf(),
            source,
        }
    }
}

/// Why a `podCertificate` or `clusterTrustBundle` source has no files. Messages start as the kubelet's do.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The signer has not responded.
    #[error(
        "credential bundle is not issued yet: {}",
        pintle_reason::CERTIFICATE_PENDING.with([.signer, .request])
    )]
    Pending {
        /// The signer's name.
        signer: String,
        /// The request's name.
        request: String,
    },
    /// The signer denied the request, or failed.
    #[error("{}", pintle_reason::CERTIFICATE_REFUSED.with([.0]))]
    Refused(String),
    /// The key type is of a later release.
    #[error("unknown key type {0:?}")]
    KeyType(String),
    /// The key or its PKCS#10 request cannot be made.
    #[error("failed to generate a key pair")]
    Key(#[from] rcgen::Error),
    /// A request needs the UID of the Node.
    #[error("the node is not registered yet")]
    NoNode,
    /// A request to the API failed.
    #[error("failed to {0}")]
    Api(&'static str, #[source] RequestError),
    /// The bundle of this name does not exist.
    #[error("{}", pintle_reason::NO_TRUST_BUNDLE.with([.0]))]
    NoBundle(String),
    /// No bundle of this signer has the labels.
    #[error(
        "combination of signerName and labelSelector {}",
        pintle_reason::NO_TRUST_BUNDLE_MATCHES.with([.0])
    )]
    NoMatch(String),
}

/// Why an `emptyDir` cannot have its medium, in the kubelet's words.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MediumError {
    /// Neither the disk, memory nor huge pages.
    #[error("unknown storage medium {0:?}")]
    Unknown(String),
    /// The pod requests no huge pages, or none of this size.
    #[error(
        "medium {0}: hugePages storage requested, but there is no resource request for huge pages"
    )]
    NotRequested(String),
    /// The medium names no size, and the pod requests several.
    #[error("medium: {0} can't be used if container requests multiple huge page sizes")]
    Ambiguous(String),
}
