//! The API's virtual IP in the serving certificate.
//!
//! The address is known only once the store is open, and may change at any time. A certificate with it stays in memory,
//! so the stored one remains valid for the next start, also on a full disk.

use std::net::IpAddr;
use std::time::SystemTime;

use super::rotation::Phase;
use super::{Pki, PkiError, ServingNames, certified_key, der, issue, serving_params};

impl Pki {
    /// The names of this server's serving certificate.
    pub fn serving_names(&self) -> ServingNames {
        self.names_with(self.virtual_ip())
    }

    /// The virtual IP that it is valid for.
    pub fn virtual_ip(&self) -> Option<IpAddr> {
        *self.virtual_ip.lock()
    }

    /// Replaces that for new connections.
    pub fn set_virtual_ip(&self, address: Option<IpAddr>, now: SystemTime) -> Result<(), PkiError> {
        let mut current = self.virtual_ip.lock();
        if *current != address {
            self.reissue_serving(address, now)?;
            *current = address;
        }
        Ok(())
    }

    fn names_with(&self, address: Option<IpAddr>) -> ServingNames {
        let mut names = self.names.clone();
        names
            .addresses
            .extend(address.filter(|it| !self.names.addresses.contains(it)));
        names
    }

    pub(super) fn reissue_serving(
        &self,
        address: Option<IpAddr>,
        now: SystemTime,
    ) -> Result<(), PkiError> {
        let ca = der(&self.directory.join("ca.pem"), &self.ca_pem)?;
        let authorities = self.authorities();
        let mut serving = issue(
            authorities.signer(Phase::Trust),
            &serving_params(&self.names_with(address), now)?,
        )?;
        let rotation = &authorities.rotation;
        serving.certificate_pem += &rotation.chain(rotation.generation());
        *self.serving.current.write() =
            certified_key(&self.directory.join("serving.pem"), &serving, &ca)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{LEAF_VALIDITY, alternative_names};
    use super::*;

    #[test]
    fn the_address_survives_a_renewal_and_a_restart_writes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let names = ServingNames::new("cluster.local", "n", &[], &[]);
        let (now, address) = (crate::clock::now(), IpAddr::from([192, 0, 2, 100]));
        let pki = Pki::open(directory.path(), names.clone(), now).unwrap();
        let served = || alternative_names(&pki.serving.current.read().cert[0]).unwrap();
        pki.set_virtual_ip(Some(address), now).unwrap();
        assert!(served().addresses.contains(&address));
        let later = now + LEAF_VALIDITY;
        assert!(pki.renew_serving(later).unwrap());
        assert!(served().addresses.contains(&address));
        assert_eq!(served(), pki.serving_names());

        let stored = || std::fs::read(directory.path().join("serving.pem")).unwrap();
        let before = stored();
        Pki::open(directory.path(), names.clone(), later).unwrap();
        assert_eq!(stored(), before);
        pki.set_virtual_ip(None, later).unwrap();
        assert_eq!(served(), names);
    }
}
