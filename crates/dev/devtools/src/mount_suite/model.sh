mkdir local
python3 "$FILES/model.py" "$ONE" "$OTHER" local 20 300
