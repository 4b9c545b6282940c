# Renames and recreates a large tree, and changes files under both paths while the objects are still
# being moved in the store. A local directory gets the same operations, for comparison.
for dir in here "$ONE"; do
    mkdir -p "$dir"/old/{0..9}
    for sub in {0..9}; do
        (for file in {0..149}; do echo "$sub $file" > "$dir/old/$sub/$file"; done) &
    done
    wait
    mv "$dir/old" "$dir/new"
    mkdir -p "$dir"/old/{5..9}
    # Go in reverse order, opposite to the order in which the objects are moved.
    for sub in {9..5}; do
        (for file in {99..90}; do
            echo again > "$dir/old/$sub/$file"
            echo more >> "$dir/new/$sub/$((file - 10))"
            mv "$dir/new/$sub/$((file - 20))" "$dir/old/$sub/$((file - 30))"
            mv "$dir/new/$sub/$((file - 40))" "$dir/new/$sub/$((file - 50))"
            rm "$dir/new/$sub/$((file - 60))"
        done) &
    done
    rm -r "$dir/new/4"
    wait
done
diff -r here "$OTHER"
# This rename waits for the first one to complete.
for dir in here "$ONE"; do mv "$dir/new" "$dir/last"; done
diff -r here "$OTHER"
