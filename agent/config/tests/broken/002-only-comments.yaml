# cluster: ns-ams
# to be filled in
