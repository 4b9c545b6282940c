pjdfstest -c "$FILES/pjdfstest.toml" -p "$ONE"
