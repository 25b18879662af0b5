# Takes steps one after the other, and goes on after one that fails: set PATH VALUE, load NAME, write FILE TEXT.
PATH=$PATH:/usr/sbin:/sbin
umask 022
failed=0
while [ $# -gt 0 ]; do
	case $1 in
	set)
		printf '%s\n' "$3" >"/proc/sys/$2" || failed=1
		shift 3
		;;
	load)
		modprobe -- "$2" || failed=1
		shift 2
		;;
	write)
		# Whole or not at all, and on disk.
		if [ -z "$3" ]; then
			rm -f -- "$2"
		else
			mkdir -p -- "${2%/*}" && printf %s "$3" >"$2.new" && sync "$2.new" && mv -- "$2.new" "$2"
		fi && sync "${2%/*}" || failed=1
		shift 3
		;;
	esac
done
exit $failed
