link: unicast
