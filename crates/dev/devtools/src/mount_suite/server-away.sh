# Pauses the metadata server. Operations that need it must block, and succeed once it resumes.
mkdir "$ONE/d"
trap 'kill -CONT "$SERVER"' EXIT
# Start this subshell before opening any file, or it would inherit the descriptor and have to close
# it.
(trap - EXIT; sleep 45; kill -CONT "$SERVER") &
echo before > "$ONE/f"
exec 5< "$ONE/f" 6> "$ONE/g"
echo first >&6
kill -STOP "$SERVER"
# Files that are already open keep working.
[ "$(cat <&5)" = before ]
echo second >&6
[ "$(stat -L -c %s /proc/self/fd/6)" = 13 ]
# All other operations block until the server resumes.
exec 6>&-
echo later > "$ONE/h"
mv "$ONE/h" "$ONE/d/i"
rm "$ONE/f"
[ "$(cat "$OTHER/g" "$OTHER/d/i")" = $'first\nsecond\nlater' ]
[ ! -e "$OTHER/f" ]
