#!/bin/sh
# What overlays for xcluster call as $XCLUSTER while their `tar` is made. Stead's own; the verbs and options are xcluster's.
#   ovld OVL                          the folder of another overlay
#   install_prog --dest=DIR PROG...   programs of this host, with the libraries that they need
#   cplib --dest=DIR FILE...          those libraries alone
#   libs FILE...                      lists them
#   env                               variables, for eval
die() { echo "ERROR: $*" >&2; exit 1; }

verb=$1
[ $# -eq 0 ] || shift
dest=$__dest
while :; do
	case $1 in
	--dest=*) dest=${1#--dest=} ;;
	--root=*) dest=${1#--root=} ;;
	--*) ;;
	*) break ;;
	esac
	shift
done

# The C library is the image's: another one beside it would break every program there.
libs() {
	for file; do
		[ ! -x "$file" ] || ldd "$file" 2>/dev/null
	done | sed -n 's,.*=> \(/[^ ]*\) .*,\1,p' | sort -u |
		grep -vE '/(ld-linux[^/]*|lib(c|m|dl|rt|pthread|resolv|util|nsl|nss_[a-z]*|anl|crypt|gcc_s|stdc\+\+))\.so\.[0-9]+$'
}
cplib() {
	libs "$@" | while read -r lib; do
		mkdir -p "$dest${lib%/*}" && cp -L "$lib" "$dest$lib" || exit 1
	done
}

case $verb in
ovld)
	[ -n "$1" ] || die "No ovl"
	IFS=:
	for dir in $XCLUSTER_OVLPATH; do
		if [ -d "$dir/$1" ]; then
			echo "$1" >>"$STEAD_OVLS"
			echo "$dir/$1"
			exit
		fi
	done
	die "Ovl not found [$1]: its folder belongs into \`search\`"
	;;
install_prog)
	[ -n "$dest" ] || die "No --dest"
	mkdir -p "$dest/bin" || exit 1
	for program; do
		if file=$(command -v "$program"); then
			cp -L "$file" "$dest/bin" && cplib "$file" || exit 1
		else
			echo "WARNING: Program not found [$program]" >&2
		fi
	done
	;;
cplib)
	[ -d "$dest" ] || die "Not a directory [$dest]"
	cplib "$@"
	;;
libs) libs "$@" ;;
cploader) ;;
env)
	for name in XCLUSTER XCLUSTER_HOME XCLUSTER_OVLPATH XCLUSTER_TMP XCLUSTER_WORKSPACE ARCHIVE GOPATH KERNELDIR __kver __kobj __kbin; do
		eval "value=\$$name"
		[ -z "$value" ] || printf "%s='%s'\n" "$name" "$value"
	done
	;;
*) die "stead has no \`\$XCLUSTER $verb\` for overlays" ;;
esac
