//! The `--datastore` settings: an external etcd and its TLS files.

use std::path::PathBuf;

use pintle_control_plane::{DatastoreConfig, EtcdTls};

use super::server::ServerFile;
use super::{ConfigError, absolute, check_join};
use crate::config::flags::Up;

/// The etcd that the state is to lie in, and the files it is reached with.
pub(super) fn datastore(
    up: &Up,
    file: &ServerFile,
) -> Result<Option<DatastoreConfig>, ConfigError> {
    let path = |option, flag: &Option<PathBuf>, field: &Option<PathBuf>| {
        let path = flag.as_ref().or(field.as_ref());
        path.map(|path| absolute(option, path)).transpose()
    };
    let ca = path("datastore-ca", &up.datastore_ca, &file.datastore_ca)?;
    let certificate = path("datastore-cert", &up.datastore_cert, &file.datastore_cert)?;
    let key = path("datastore-key", &up.datastore_key, &file.datastore_key)?;
    let refuse = |option, value: &dyn ToString, reason: &str| {
        Err(ConfigError::Value {
            option,
            value: value.to_string(),
            reason: reason.to_owned(),
        })
    };
    let given = [
        ("datastore-ca", &ca),
        ("datastore-cert", &certificate),
        ("datastore-key", &key),
    ];
    let given = given.into_iter().find_map(|(option, path)| {
        let path = path.as_ref()?;
        Some((option, path.display().to_string()))
    });
    let address = up.datastore.as_ref().or(file.datastore.as_ref());
    check_join(up, address.is_some())?;
    let Some(address) = address.cloned() else {
        return match given {
            None => Ok(None),
            Some((option, path)) => refuse(option, &path, "requires --datastore etcds://HOST:PORT"),
        };
    };
    let tls = match (address.is_encrypted(), given, ca) {
        (false, None, _) => None,
        (false, Some((option, path)), _) => {
            return refuse(
                option,
                &path,
                "etcd:// is not encrypted; use etcds:// for TLS",
            );
        }
        (true, _, None) => {
            return refuse(
                "datastore",
                &address,
                "requires --datastore-ca, the CA bundle used to verify the etcd servers",
            );
        }
        (true, _, Some(ca)) => {
            let identity = match (certificate, key) {
                (Some(certificate), Some(key)) => Some((certificate, key)),
                (None, None) => None,
                (Some(path), None) => {
                    return refuse(
                        "datastore-cert",
                        &path.display(),
                        "requires --datastore-key",
                    );
                }
                (None, Some(path)) => {
                    return refuse(
                        "datastore-key",
                        &path.display(),
                        "requires --datastore-cert",
                    );
                }
            };
            Some(EtcdTls { ca, identity })
        }
    };
    Ok(Some(DatastoreConfig { address, tls }))
}
