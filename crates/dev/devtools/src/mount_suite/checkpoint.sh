python3 "$FILES/checkpoint.py" "$ONE" "$OTHER"
