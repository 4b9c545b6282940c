for seed in 1 2 3; do
    fsx -f "$FILES/fsx.toml" -S "$seed" -N 1500 -P . "$ONE/$seed"
    cmp "$ONE/$seed" "$OTHER/$seed"
done
