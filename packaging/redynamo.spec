# Packs the files that packaging/build has laid out. They are stripped and compressed already.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: redynamo
Version: %{own_version}
Release: %{revision}
Summary: %{about}
License: Apache-2.0
AutoReqProv: no
Requires(pre): /usr/sbin/useradd
Recommends: ca-certificates

%description
%{details}

%install
cp -a "%{tree}/." "%{buildroot}"

%pre -f %{scripts}/add-user

%post -f %{scripts}/installed

%preun -f %{scripts}/removing

%postun -f %{scripts}/removed

%files
%dir %attr(750, redynamo, redynamo) /etc/redynamo
%config(noreplace) %attr(640, redynamo, redynamo) /etc/redynamo/redynamo.conf
/usr/bin/redynamo
/usr/lib/systemd/system/redynamo.service
/usr/share/bash-completion/completions/redynamo
/usr/share/fish/vendor_completions.d/redynamo.fish
/usr/share/zsh/site-functions/_redynamo
/usr/share/man/man*/redynamo*
/usr/share/redynamo
%doc /usr/share/doc/redynamo
