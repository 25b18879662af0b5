# Prints what a host's kernel has of what is asked for. Arguments: the engine's directory, then p:PATH of parameters
# below /proc/sys and m:NAME of modules.
PATH=$PATH:/usr/sbin:/sbin
# In a virtual machine, stead-node is the init of an initrd that is gone.
if [ -e /run/stead/stead-node ] || [ "$(readlink /proc/1/exe)" = "/init (deleted)" ]; then
	echo node
	parameters=$1/stead-sysctl.conf modules=$1/stead-modules.conf
else
	parameters=/etc/sysctl.d/60-stead.conf modules=/etc/modules-load.d/stead.conf
	grep -sH '^[^#;].*=' /usr/lib/sysctl.d/*.conf /run/sysctl.d/*.conf /etc/sysctl.d/*.conf /etc/sysctl.conf | sed 's/^/other /'
fi
shift
sed 's/^/sysctl.d /' "$parameters" 2>/dev/null
sed 's/^/modules-load.d /' "$modules" 2>/dev/null
# What was given before and may be taken back is asked for, too.
for name in $(sed -n 's/^\([a-z][^ =]*\) = .*/\1/p' "$parameters" 2>/dev/null); do
	case $name in */*) ;; *) name=$(echo "$name" | tr . /) ;; esac
	set -- "$@" "p:$name"
done
# A container sees its host's parameters read-only, or copies of them in another filesystem.
own() { [ -w "$1" ] && [ "$(stat -f -c %t "$1" 2>/dev/null)" = 9fa0 ]; }
own /proc/sys/vm/overcommit_memory && kernel=own && echo own
for word; do
	name=${word#?:}
	case $word in
	p:*)
		file=/proc/sys/$name state=fixed
		[ -e "$file" ] || continue
		# Where nodes in namespaces see the host's own values.
		if own "$file"; then state=free; elif [ -r "/dev/.lxc$file" ]; then file=/dev/.lxc$file; fi
		echo "parameter $name $state $(tr -s '\t\n' '  ' <"$file" 2>/dev/null)"
		;;
	m:*)
		state=missing
		case $(modprobe --show-depends "$name" 2>/dev/null) in
		'') ;;
		builtin*) state=built-in ;;
		*) [ "$kernel" = own ] && state=available ;;
		esac
		[ $state != built-in ] && [ -d "/sys/module/$name" ] && state=loaded
		echo "module $name $state"
		;;
	esac
done
exit 0
