# shellcheck shell=bash
# Compiles and inspects binaries for amd64 and arm64. The machine's own architecture uses its ordinary tools, and the other one
# uses Debian's cross tools. Compiling needs $checkout and $cache from tests/cluster/parts/settings.sh.

host_arch=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')

# cpu_of ARCH: prints the name that compilers use for an architecture.
cpu_of() {
  case $1 in
    amd64) echo x86_64 ;;
    arm64) echo aarch64 ;;
    *) die "the architecture $1 is neither amd64 nor arm64" ;;
  esac
}

# need_toolchain ARCH: installs the cross compiler and Rust's standard library, if they are missing.
need_toolchain() {
  [[ $1 != "$host_arch" ]] || return 0
  local cpu
  cpu=$(cpu_of "$1")
  "$checkout/tests/setup/packages.sh" "$cpu-linux-gnu-gcc=gcc-${cpu/_/-}-linux-gnu" "/usr/$cpu-linux-gnu/include/stdio.h=libc6-dev-$1-cross"
  (cd "$checkout" && { [[ -d $(rustc --print sysroot)/lib/rustlib/$cpu-unknown-linux-gnu ]] || rustup target add "$cpu-unknown-linux-gnu"; })
}

# compile ARCH PROFILE BINARY...: builds binaries, and sets $binaries to their directory. $rust_flag is an optional compiler flag.
compile() {
  local arch=$1 profile=$2 target_dir=${CARGO_TARGET_DIR:-$cache/target} cpu flags=()
  shift 2
  binaries=$target_dir
  # With an explicit target, the flag does not apply to build scripts and macros.
  if [[ $arch != "$host_arch" || -n ${rust_flag-} ]]; then
    cpu=$(cpu_of "$arch")
    flags=(--target "$cpu-unknown-linux-gnu")
    [[ $arch == "$host_arch" ]] || flags+=(--config "target.$cpu-unknown-linux-gnu.linker='$cpu-linux-gnu-gcc'")
    [[ -z ${rust_flag-} ]] || flags+=(--config "target.$cpu-unknown-linux-gnu.rustflags=['$rust_flag']")
    binaries+=/$cpu-unknown-linux-gnu
  fi
  binaries+=/${profile/#dev/debug}
  say "compiling $* ($profile, $arch)"
  (cd "$checkout" && CARGO_TARGET_DIR=$target_dir cargo build --workspace --locked --quiet --profile "$profile" "${flags[@]}" "${@/#/--bin=}")
}

# copy_stripped ARCH FILE DIRECTORY: copies a binary without debug information, but with symbols for backtraces.
copy_stripped() {
  local prefix=
  [[ $1 == "$host_arch" ]] || prefix=$(cpu_of "$1")-linux-gnu-
  mkdir -p "$3"
  "${prefix}strip" --strip-debug -o "$3/${2##*/}" "$2"
}

# libraries_of ARCH FILE: prints the paths of a binary's loader and shared libraries. With glibc 2.34 and later, it loads no others.
libraries_of() {
  if [[ $1 == "$host_arch" ]]; then
    ldd "$2" | grep -o '/[^ ]*'
    return
  fi
  # ldd cannot run a foreign binary. Its direct dependencies suffice, because they depend only on each other.
  local root
  root=/usr/$(cpu_of "$1")-linux-gnu
  LC_ALL=C readelf --program-headers --dynamic "$2" |
    sed -n "s|.*program interpreter: \(.*\)]|$root\1|p; s|.*Shared library: \[\(.*\)]|$root/lib/\1|p"
}

# install_program ARCH FILE ROOT DIRECTORY: copies a binary into a directory of a root file system, and adds its shared libraries.
install_program() {
  local headers libraries library libc destination
  copy_stripped "$1" "$2" "$3$4"
  headers=$(readelf --program-headers "$2")
  # A static binary has no loader and no libraries.
  [[ $headers == *INTERP* ]] || return 0
  libraries=$(libraries_of "$1" "$2")
  libc=$(grep '/libc\.so' <<<"$libraries")
  for library in $libraries; do
    # An image has no ld.so.cache, so the loader searches only its default directories, such as that of libc. The loader's own
    # path is fixed in the binary.
    destination=${libc%/*}/${library##*/}
    [[ $library != */ld-* ]] || destination=$library
    # The libraries of another architecture are below /usr/CPU-linux-gnu on this machine.
    install -D "$library" "$3${destination#"/usr/$(cpu_of "$1")-linux-gnu"}"
  done
}

# Installs Buildah if it is missing, and fails if it is too old.
need_buildah() {
  "$checkout/tests/setup/packages.sh" buildah=buildah
  [[ $(buildah build --help) == *--build-context* ]] || die "needs Buildah 1.27 or later, but found $(buildah --version)"
}

# isolated_buildah DIRECTORY ARGUMENT...: runs buildah with its storage in DIRECTORY, so that the host's container storage is not affected.
isolated_buildah() { buildah --root "$1/store" --runroot "$1/run" --storage-driver vfs "${@:2}"; }

# remove_work DIRECTORY: removes a directory that buildah has used. The root directories of its images are read-only.
remove_work() { chmod -R u+w "$1" && rm -rf "$1"; }
