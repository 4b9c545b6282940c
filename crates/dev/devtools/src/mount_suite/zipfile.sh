make_tree source
(cd source && python3 -m zipfile -c "$ONE/z.zip" deep large)
python3 -m zipfile -t "$OTHER/z.zip"
python3 -m zipfile -e "$ONE/z.zip" "$ONE/out"
diff -r source/deep "$OTHER/out/deep"
cmp source/large "$OTHER/out/large"
python3 "$FILES/archive.py" "$ONE/z.zip" "$OTHER/z.zip"
