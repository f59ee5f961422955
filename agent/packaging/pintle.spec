# Input of rpmbuild. `cargo xtask dist` defines `version` and `staging`, which holds the files of the Debian package.
# The binary is packaged as it is.
%global __os_install_post %{nil}
%global _build_id_links none

Name: pintle
Version: %{version}
Release: 1
Summary: Kubernetes as one program: control plane and node for bare-metal Linux
License: (MIT OR Apache-2.0) AND LGPL-2.1-or-later
Recommends: ca-certificates, kmod
# It defines the types of containers with seLinuxOptions.
Recommends: (container-selinux if selinux-policy)

%description
Pintle serves the Kubernetes API and runs pods. One binary holds the API server,
datastore, controllers, scheduler, container runtime, pod network, Service load
balancer and cluster DNS.

%install
cd '%{staging}'
mkdir -p '%{buildroot}/usr/lib/systemd/system'
cp -R files/bin files/share '%{buildroot}/usr'
cp -R exclusions/. '%{buildroot}/usr/lib'
cp -R files/etc '%{buildroot}'
cp debian/*.service '%{buildroot}/usr/lib/systemd/system'

%files
%defattr(644, root, root, 755)
%attr(755, root, root) /usr/bin/pintle
%dir /etc/pintle
%config(noreplace) /etc/pintle/config.yaml
/usr/lib/NetworkManager/conf.d/*
/usr/lib/pintle
/usr/lib/systemd/network/*
/usr/lib/systemd/system/*
/usr/lib/udev/rules.d/*
/usr/share/bash-completion/completions/*
/usr/share/doc/pintle
/usr/share/fish/vendor_completions.d/*
/usr/share/man/man1/*
/usr/share/zsh/site-functions/*

# The scripts are Debian's, with dpkg's arguments. rpm passes the number of versions that will be installed.
%post
if [ "$1" = 1 ]; then set -- configure; else set -- configure previous; fi
%include %{staging}/debian/postinst

%preun
[ "$1" != 0 ] || set -- remove
%include %{staging}/debian/prerm

%postun
[ "$1" != 0 ] || set -- remove
%include %{staging}/debian/postrm
