# `./x package` puts the files into %%{_topdir}/files, and fills in the words between at signs.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: skep
Version: @VERSION@
Release: 1
Summary: Kubernetes-compatible cluster with an eBPF network
License: Apache-2.0
AutoReqProv: no
Requires: (containerd >= 1.6 or containerd.io >= 1.6), (runc or containerd.io), /usr/sbin/useradd
Recommends: ca-certificates

%description
Control plane, node and pod network in one binary. This package starts
nothing: "skep install" makes the machine a server or a node.

%install
cp -a %{_topdir}/files/. %{buildroot}
find %{buildroot} ! -type d -printf '/%%P\n' >%{_topdir}/list

%files -f %{_topdir}/list
%dir /usr/share/doc/skep

# The scripts are those of the Debian package, with dpkg's arguments.
%post
set -- configure
@POSTINST@

%preun
[ "$1" = 0 ] || exit 0
set -- remove
@PRERM@
