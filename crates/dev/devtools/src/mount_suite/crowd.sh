ulimit -n "$(ulimit -Hn)"
python3 "$FILES/crowd.py" "$ONE"
