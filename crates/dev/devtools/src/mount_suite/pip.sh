# Use a generated package, so that nothing is downloaded.
python3 "$FILES/wheel.py" wheels
pip install --quiet --no-index --find-links wheels --target "$ONE/lib" sample
PYTHONPATH="$OTHER/lib" python3 -c 'import sample.part7; assert sample.part7.NUMBER == 7'
pip install --quiet --no-index --find-links wheels --target "$ONE/lib" --upgrade sample
