python3 "$FILES/replace.py" write "$ONE" &
python3 "$FILES/replace.py" read "$OTHER"
wait $!
