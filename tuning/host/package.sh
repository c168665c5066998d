#!/usr/bin/env bash
# Builds the packages. It runs in a checkout on Debian or Ubuntu, without root, and publishes nothing.
set -euo pipefail
shopt -s inherit_errexit
umask 022

usage() {
  cat <<'END'
Usage: tuning/host/package.sh [--target TRIPLE] [--programs DIRECTORY] [--output DIRECTORY]

Builds a tarball, a .deb, an OCI image, an archive of debug symbols, and their checksums.

  --target     x86_64-unknown-linux-gnu or aarch64-unknown-linux-gnu [default: that of this host]
  --programs   package the programs in this directory, instead of building them with the profile `dist`
  --output     [default: target/packages]
END
}

fail() {
  echo "$0: $*" >&2
  exit 2
}

# need PROGRAM PACKAGE
need() {
  command -v "$1" >/dev/null || fail "$1 is missing: install the package $2"
}

# Sets the names that depend on the target, and checks all tools before the long build.
select_tools() {
  local cpu=${triple%%-*} variable
  case $triple in
    x86_64-unknown-linux-gnu) architecture=amd64 ;;
    aarch64-unknown-linux-gnu) architecture=arm64 ;;
    *) fail "unsupported target $triple: see --help" ;;
  esac
  cross='' RUNNER=''
  if [[ $cpu != "$HOSTTYPE" ]]; then
    cross=$cpu-linux-gnu- RUNNER="qemu-$cpu -L /usr/$cpu-linux-gnu"
    need "${cross}gcc" "gcc-${cpu/_/-}-linux-gnu"
    need "qemu-$cpu" qemu-user
    variable=CARGO_TARGET_${triple//-/_}_LINKER
    export "${variable^^}=${cross}gcc"
  fi
  export RUNNER
  need cargo rustup
  need "${cross}objcopy" binutils
  need apt-get apt
  need dpkg-deb dpkg
  need jq jq
  need umoci umoci
}

# A tar file whose metadata does not depend on the user or the time of the build.
pack() {
  tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "$@"
}

# build_id PROGRAM
build_id() {
  readelf --notes "$1" | grep -oP 'Build ID: \K\w+'
}

# add_build_id PROGRAM: a C compiler asks the linker for one only if its distribution has configured that.
add_build_id() {
  # The lengths of the name and of the id, the type NT_GNU_BUILD_ID, the name, and the id.
  printf '\4\0\0\0\24\0\0\0\3\0\0\0GNU\0%b' "$(sha1sum <"$1" | cut -c -40 | sed 's/../\\x&/g')" >"$work/note"
  "${cross}objcopy" --add-section .note.gnu.build-id="$work/note" "$1"
  "${cross}objcopy" --set-section-alignment .note.gnu.build-id=4 "$1"
}

# Moves the symbols of each program to the path where debuggers and backtraces look for its build id.
strip_programs() {
  local program id symbols
  mkdir "$work/bin"
  for program in kvserver kvctl loadgen; do
    if [[ $program == loadgen && ! -x $programs/$program ]]; then
      echo "$0: warning: $programs has no loadgen, so the packages lack it" >&2
      continue
    fi
    "${cross}objcopy" "$programs/$program" "$work/bin/$program" || fail "$programs/$program is not a program"
    build_id "$work/bin/$program" >/dev/null || add_build_id "$work/bin/$program"
    id=$(build_id "$work/bin/$program")
    symbols=$work/symbols/.build-id/${id:0:2}/${id:2}.debug
    mkdir -p "${symbols%/*}"
    "${cross}objcopy" --only-keep-debug "$work/bin/$program" "$symbols"
    chmod 644 "$symbols"
    "${cross}objcopy" --strip-all "$work/bin/$program"
  done
}

# Prints the licence of each linked crate. Most licences require that a program comes with their text.
third_party_licenses() {
  local crate version license
  echo 'The programs contain these crates. Their unchanged sources are at https://crates.io.'
  cargo tree --quiet --locked --target "$triple" -p distribkv -p loadgen --edges normal,no-proc-macro \
    --prefix none --no-dedupe --format '{p} {l}' | grep -vE '^(distribkv|loadgen|$)' | sort -u |
    while read -r crate version license; do
      printf '\n==== %s %s: %s\n\n' "$crate" "$version" "$license"
      find "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$crate-${version#v}" -maxdepth 4 -type f \
        \( -iname 'licen[cs]e*' -o -iname 'copying*' -o -name 'NOTICE*' \) -print0 | sort -z | xargs -0r cat
    done
}

# The tarball has the layout of the manual, so that its install.sh works as in a checkout.
make_tarball() {
  cp -r "$doc" "$work/$name"
  cp -r "$root/usr/bin" "$work/$name/"
  mkdir "$work/$name/share"
  cp -r "$root"/usr/share/{bash-completion,fish,man,zsh} "$work/$name/share/"
  pack --gzip --file "$files/$name.tar.gz" -C "$work" "$name"
}

make_deb() {
  local glibc kib script
  glibc=$(readelf --version-info "$root"/usr/bin/* | grep -oP 'GLIBC_\K[\d.]+' | sort -V | tail -1)
  cp LICENSE "$doc/copyright"
  install -D -m 644 tuning/host/debian/lintian-overrides "$root/usr/share/lintian/overrides/distribkv"
  kib=$(du -sk --apparent-size "$root" | cut -f 1)
  mkdir -p "$root/DEBIAN" "$root/etc/needrestart/conf.d"
  # After an upgrade, Ubuntu would restart the nodes of all hosts without waiting for a quorum.
  # shellcheck disable=SC2016 # This is Perl.
  echo '$nrconf{override_rc}{qr(^distribkv)} = 0;' >"$root/etc/needrestart/conf.d/distribkv.conf"
  echo /etc/needrestart/conf.d/distribkv.conf >"$root/DEBIAN/conffiles"
  sed "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@GLIBC@/$glibc/; s/@KIB@/$kib/" \
    tuning/host/debian/control >"$root/DEBIAN/control"
  for script in preinst postinst prerm postrm; do
    install "tuning/host/debian/$script.sh" "$root/DEBIAN/$script"
  done
  (cd "$root" && find lib usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$files/distribkv_${version}_$architecture.deb" >/dev/null
}

# unpack_base DIRECTORY: unpacks the C library, the CAs of S3 servers, a shell for the Helm chart's restore, and the
# os-release that scanners need. They come from this host's distribution, so they match the programs. apt gets lists of
# its own, which needs no root.
unpack_base() {
  local state=$target/apt-$architecture deb package applet apt
  apt=(apt-get -qq -o "APT::Architecture=$architecture" -o "APT::Architectures=$architecture"
    -o "Dir::State::Lists=$state/lists" -o "Dir::Cache=$state/cache" -o Dir::State::Status=/dev/null
    -o "APT::Sandbox::User=$(id -un)")
  mkdir -p "$state"/{lists/partial,cache} "$work/debs" "$1"/{usr/{bin,lib,lib64},var/lib/dpkg/status.d,etc/ssl/certs}
  "${apt[@]}" update
  (cd "$work/debs" && "${apt[@]}" download base-files libc6 libgcc-s1 busybox ca-certificates)
  ln -s usr/bin usr/lib usr/lib64 "$1/"
  for deb in "$work"/debs/*.deb; do
    dpkg-deb --fsys-tarfile "$deb" | tar --extract --keep-directory-symlink -C "$1"
    # Scanners for vulnerabilities read the versions here.
    package=$(dpkg-deb --field "$deb" Package)
    dpkg-deb --field "$deb" >"$1/var/lib/dpkg/status.d/$package"
  done
  cat "$1"/usr/share/ca-certificates/mozilla/*.crt >"$1/etc/ssl/certs/ca-certificates.crt"
  rm -rf "$1"/usr/lib/*/gconv "$1"/usr/share/{ca-certificates,man} "$1/usr/sbin"
  for applet in $($RUNNER "$1/usr/bin/busybox" --list); do
    [[ -e $1/usr/bin/$applet ]] || ln -s busybox "$1/usr/bin/$applet"
  done
}

# name_image LAYOUT: containerd reads the name from an annotation, and Docker's own store from manifest.json.
name_image() {
  local index manifest
  index=$(<"$1/index.json")
  manifest=$(jq -r '.manifests[0].digest | sub(":"; "/")' <<<"$index")
  jq -c --arg name "docker.io/library/distribkv:$version" \
    '.manifests[0].annotations["io.containerd.image.name"] = $name' <<<"$index" >"$1/index.json"
  jq -c --arg name "distribkv:$version" 'def blob: "blobs/" + (.digest | sub(":"; "/"));
    [{Config: (.config | blob), RepoTags: [$name], Layers: [.layers[] | blob]}]' "$1/blobs/$manifest" >"$1/manifest.json"
}

# Like etcd's image, this one sets no user, because kubeadm's pod mounts directories that only root may read.
make_image() {
  local system=$work/system image=$work/image:$version created
  created=$(date --utc --iso-8601=seconds --date "@$SOURCE_DATE_EPOCH")
  unpack_base "$system"
  install -D -t "$system/usr/local/bin" "$work"/bin/{kvserver,kvctl}
  ln -s kvserver "$system/usr/local/bin/etcd"
  install -D -m 644 -t "$system/usr/share/doc/distribkv" "$doc"/{LICENSE,THIRD-PARTY-LICENSES.gz}
  install -d -m 1777 "$system/tmp" "$system/var/tmp"
  echo 'root:x:0:0::/:/bin/sh' >"$system/etc/passwd"
  echo 'root:x:0:' >"$system/etc/group"
  echo '127.0.0.1 localhost' >"$system/etc/hosts"
  echo 'hosts: files dns' >"$system/etc/nsswitch.conf"
  pack --file "$work/layer.tar" -C "$system" .

  umoci init --layout "$work/image"
  umoci new --image "$image"
  umoci raw add-layer --image "$image" --history.created "$created" "$work/layer.tar"
  umoci config --image "$image" --no-history --created "$created" --os linux --architecture "$architecture" \
    --config.env PATH=/usr/local/bin:/usr/bin --config.cmd kvserver --config.exposedports={2379,2380,2381}/tcp \
    --config.label "org.opencontainers.image.version=$version"
  umoci gc --layout "$work/image"
  name_image "$work/image"
  chmod -R a+rX "$work/image"
  pack --file "$files/$name.oci.tar" -C "$work/image" blobs index.json manifest.json oci-layout
}

triple=$HOSTTYPE-unknown-linux-gnu programs='' output=''
while (($#)); do
  case $1:${2:+value} in
    -h:* | --help:*) usage && exit 0 ;;
    --target:value) triple=$2 ;;
    --programs:value) programs=$(realpath -m "$2") ;;
    --output:value) output=$(realpath -m "$2") ;;
    *) usage >&2 && fail "unknown flag or missing value: $1" ;;
  esac
  shift 2
done
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
output=${output:-$target/packages}
select_tools

if [[ -z $programs ]]; then
  cargo build --locked --profile dist --target-dir "$target" ${cross:+--target "$triple"} \
    --bin kvserver --bin kvctl --bin loadgen
  programs=$target/${cross:+$triple/}dist
fi

export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
mkdir -p "$target" "$output"
work=$(mktemp -d "$target/package.XXXXXX")
trap 'rm -rf "$work"' EXIT
root=$work/root files=$work/files
doc=$root/usr/share/doc/distribkv
mkdir "$files"

strip_programs
version=$($RUNNER "$work/bin/kvserver" -V | cut -d ' ' -f 2)
name=distribkv-$version-$architecture
tuning/host/install.sh "$work/bin" "$root"
gzip --best --no-name "$root"/usr/share/man/man1/*
third_party_licenses | gzip --no-name >"$doc/THIRD-PARTY-LICENSES.gz"
make_tarball
make_deb
make_image
pack --gzip --file "$files/$name.symbols.tar.gz" -C "$work/symbols" .build-id
(cd "$files" && sha256sum -- * >"$work/$name.sha256")
mv "$files"/* "$work/$name.sha256" "$output/"
cat "$output/$name.sha256"
