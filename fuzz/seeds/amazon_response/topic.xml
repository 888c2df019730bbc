<GetTopicAttributesResponse><GetTopicAttributesResult><Attributes><entry><key>Policy</key><value>&quot;&#x41;</value></entry></Attributes></GetTopicAttributesResult></GetTopicAttributesResponse>
