make_tree source
rsync -a source/ "$ONE/copy"
same source "$ONE/copy"
echo changed >> source/deep/7
rm source/deep/8
for way in '' --inplace --append-verify; do
    echo "$way" >> source/deep/9
    rsync -a --delete $way source/ "$ONE/copy"
    [ -z "$(rsync -ain --checksum --delete source/ "$OTHER/copy")" ]
done
same source "$OTHER/copy"
rsync -aX source/ "$ONE/attributes"
rsync -aX "$OTHER/attributes/" returned
same source returned
