make_tree source
tar cf "$ONE/t.tar" -C source .
mkdir "$ONE/out"
tar xpf "$ONE/t.tar" -C "$ONE/out"
same source "$ONE/out"
tar df "$ONE/t.tar" -C "$OTHER/out"
# Append to an existing archive.
echo more > more
tar rf "$ONE/t.tar" more
[ "$(tar xOf "$OTHER/t.tar" more)" = more ]
tar cf - -C "$ONE/out" . | tar xpf - -C "$(mkdir copy && echo copy)"
same source copy
