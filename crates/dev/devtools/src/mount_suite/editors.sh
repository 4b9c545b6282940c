seq 1000 > "$ONE/f"
chmod 640 "$ONE/f"
for backup in yes no auto; do
    vim -es -u NONE --cmd "set backupcopy=$backup backup" -c '%s/^5$/five/e' -c 'normal Gonew' -c wq "$ONE/f" < /dev/null
    [ "$(tail -n 1 "$OTHER/f")" = new ]
done
grep -qx five "$OTHER/f"
[ "$(wc -l < "$OTHER/f")" = 1003 ]
[ "$(stat -c %a "$ONE/f")" = 640 ]
sed -i s/new/newer/ "$ONE/f"
[ "$(grep -c newer "$OTHER/f")" = 3 ]
[ "$(stat -c %a "$OTHER/f")" = 640 ]
rm -f "$ONE/f" "$ONE/f~"
[ -z "$(ls -A "$ONE")" ]
